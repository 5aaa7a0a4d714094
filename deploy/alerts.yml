# Prometheus alert rules for a decentra host. Add this file to `rule_files`, and add a scrape job
# named "decentra". Its target is the URL of the run's status page with "metrics" appended.
# To validate this file, run: promtool check rules deploy/alerts.yml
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

      # These warnings can appear briefly in a healthy run. For example, experts may be idle at
      # the start of training.
      - alert: DecentraRunDegraded
        expr: decentra_warning{kind!~"lost_rounds|disk_full|non_finite|divergence|stalled"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Run {{ $labels.run }} has had the warning {{ $labels.kind }} for an hour."
          description: "'decentra status' explains the warning and what to do."
