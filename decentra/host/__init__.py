"""The host process of a run, and the client for the organiser's admin commands.

The host runs the averaging service, a DHT bootstrap node, a storage peer that serves the weights,
and a status page.

## Host failures

A *term* is the lifetime of one host process. Each start of the host begins a new term with a
snapshot. A *take-over*, which moves the host to another machine, also uses the run key to issue a
certificate of a higher generation (`host/take_over.py`).

- A term begins: The host waits for the recently active peers, and continues from the newest log
  that any of them has (`averaging/term_barrier.py`).
- A term ends: A service that learns of a later term from its own storage peer saves that log and
  stops. Other peers no longer call it (`averaging/service.py`).
- A revocation is missing: A peer rejects a snapshot that omits a known revocation, and sends its
  own log to that service (`peer/network/log_gossip.py`, `peer/network/session.py`).
- Peer discovery: The service distributes the peer list. While it is offline, peers use signed,
  expiring DHT records (`gossip/records.py`, `peer/network/directory.py`).
- Host discovery: The host's addresses are in the log, and every 10 s a peer asks three neighbours
  for newer entries (`peer/network/log_gossip.py`).
- The latest weights are unavailable: If no peer can supply them, the run rolls back to the weights
  that the host has (`protocol/coordination/recovery.py`).
- The host is restored from a backup: A peer whose last commit is missing from the new log first
  copies its state. A take-over can continue from that copy (`protocol/lineage.py`,
  `peer/weights/rescue.py`).
- Reading without the host: `pull` and `status` authenticate to peers with a cached admission, which
  the host also accepts after the invite has expired (`runs/reading/admissions.py`,
  `runs/reading/peer_survey.py`).
"""
