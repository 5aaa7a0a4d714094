# Prometheus alert rules for a decentra host. Add this file to `rule_files`, and scrape the URL of
# the run's page followed by "metrics", under the job name "decentra".
# Check it with: promtool check rules deploy/alerts.yml
groups:
  - name: decentra
    rules:
      - alert: DecentraHostDown
        expr: up{job="decentra"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The host {{ $labels.instance }} does not respond."

      - alert: DecentraRunNeedsAttention
        expr: decentra_warning{kind=~"lost_rounds|disk_full|non_finite|divergence|stalled"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Run {{ $labels.run }} has the warning {{ $labels.kind }}."
          description: "'decentra status' explains the warning and what to do."

      # These warnings can appear briefly in a healthy run, such as idle experts at its start.
      - alert: DecentraRunDegraded
        expr: decentra_warning{kind!~"lost_rounds|disk_full|non_finite|divergence|stalled"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Run {{ $labels.run }} has had the warning {{ $labels.kind }} for an hour."
          description: "'decentra status' explains the warning and what to do."
