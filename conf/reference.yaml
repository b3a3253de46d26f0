# Every setting of wheelsched with its default. Generated: `wheelsched config reference > conf/reference.yaml`.
# Leave out what you do not change. An environment variable wins over the file: WHEELSCHED_HTTP__PORT=9000
# (or WHEELSCHED_HTTP_PORT) stands for http.port, and WHEELSCHED_HTTP__PORT_FILE names a file that holds the value.

cluster:
  # Name of the cluster; nodes of another name are refused. (1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit)
  name: wheelsched
  # Raft groups the 1,024 partitions are split into; a power of two, fixed at creation. (1 to 128)
  group_count: 32
  # All nodes, the same list on each; empty: this node is alone. (a list of {id: …, http: …, peer: …})
  nodes: []
  # Nodes that hold each group; an odd number. One node alone holds all, whatever this says. (1 to 7)
  replication_factor: 3
  # Most that a node sends of snapshots, to all others together, MiB a second. (1 to 10,000)
  snapshot_mib_per_s: 50
  # Newest data format that this node agrees to; it keeps a rollback possible. 0: no limit. (0 to 127)
  format_max: 0
  # File with a secret that all nodes share and prove to each other, where TLS is not used; empty: no proof.
  secret_file: ""
  # Mutual TLS between nodes.
  tls:
    # This node's certificate and chain (PEM), naming the node's id; empty: no TLS.
    cert_file: ""
    # The certificate's private key (PEM), without a password.
    key_file: ""
    # The authority that signed every node's certificate (PEM).
    ca_file: ""

node:
  # This node's name. (1 to 128 of A-Z a-z 0-9 . _ -, starting with a letter or digit)
  id: n1
  # Where the node keeps its data; {id} stands for the node's name.
  data_dir: "./wheelsched-data"
  # Where to listen for the other nodes, if they reach this one by another address; empty: that one. (host:port, like 10.0.0.1:7080 or [fd00::1]:7080)
  peer_listen: ""

http:
  # Address to listen on. Any but loopback needs auth.mode token, and tls or behind_proxy.
  host: 127.0.0.1
  # Port to listen on; 0 picks a free one. (0 to 65,535)
  port: 8080
  # Names with a dot by which this node may be called. Without authentication any other is answered 403. (a list, each a name without a port, like jobs.example.org)
  host_names: []
  # Other sites whose pages may call this node from a browser. (a list, each an origin, like https://tools.example.org or http://localhost:5173)
  allowed_origins: []
  # Open client connections; further ones are answered 503. (at least 1)
  connections_max: 20000
  # How long a request may take to arrive, headers and body; then its connection is closed. (above 0)
  arrive_s: 30.0
  # How long a shutdown waits for calls under way. (above 0)
  drain_s: 3.0
  # true: TLS ends before this node, in a proxy or a mesh. (true or false)
  behind_proxy: false
  # true: /metrics and /status need no token. (true or false)
  open_metrics: false
  # false: no web console at /ui/, and no login by cookie. (true or false)
  console: true
  # TLS for clients.
  tls:
    # Certificate and chain (PEM) for the names by which clients call this node; empty: no TLS.
    cert_file: ""
    # The certificate's private key (PEM), without a password.
    key_file: ""
    # Authority (PEM) of which clients must show a certificate, besides their token; empty: none.
    client_ca_file: ""

limits:
  # Largest payload or result, as received (64 KiB; at most 256 KiB). (1 to 262,144)
  payload_bytes: 65536

scheduler:
  # How far ahead of now timers are kept in memory. (above 0)
  horizon_s: 300.0
  # Ready jobs kept in memory per queue and priority; later ones are read again from disk. (at least 1,000)
  ready_queue_max: 262144
  # How often the audit starts to compare memory with disk. (above 0)
  audit_interval_s: 60.0
  # How often finished jobs over their retention are looked for. (above 0)
  purge_interval_s: 10.0
  # Folder of TZif files with tzdata.zi, the same on all nodes; empty: the installed tzdata package.
  time_zone_dir: ""
  # How often the time-zone data is looked at for a newer version. (above 0)
  zone_check_interval_s: 60.0
  # How often each group runs a job of its own, to show that it works; 0: never.
  canary_interval_s: 60.0
  # Event-loop lag above which new jobs and long polls are answered 503. (at least 10)
  loop_lag_max_ms: 500

executor:
  # HTTP callbacks that this node calls at once; each takes an open file. (10 to 100,000)
  max_concurrency: 4000
  # Processes that make them and share these places; one makes some 3,000 calls a second. (1 to 64)
  processes: 1
  # Addresses that may be called though they are not public. (a list, each an address with its prefix length, like 10.1.0.0/16 or fd00::/8)
  allow_networks: []
  # http:// proxy for all calls; it looks names up itself, and has to keep them from what is private. Empty: none. (an http:// address, like http://proxy.example.org:3128)
  proxy: ""
  # Folder with what is known of each host, TENANT/HOST/: values of headers, client.pem, ca.pem; empty: nothing.
  secrets_dir: ""

feed:
  # How long events are kept for readers of the feed and sinks. (3,600 to 604,800)
  keep_s: 86400

store:
  # rocksdb keeps data in node.data_dir; memory forgets it at exit (tests). (rocksdb or memory)
  kind: rocksdb
  # RocksDB block cache. (at least 8)
  block_cache_mib: 128
  # All memtables together. (at least 4)
  write_buffer_mib: 128
  # Below this much free disk (or 10 % of a smaller disk) new jobs are refused. (at least 0)
  free_bytes_min: 2147483648
  # Below this much free disk (or 2.5 % of a smaller disk) the node stops cleanly. (at least 0)
  free_bytes_stop: 536870912
  # Most that a node of several keeps of all its logs for others that are behind, and never more than a tenth of the free disk; who is further behind gets a snapshot. (at least 67,108,864)
  log_bytes_max: 8589934592

blobs:
  # Where blobs are kept: file:///folder, s3://bucket/prefix, gs://… or az://…; empty: in node.data_dir, in a cluster nowhere.
  url: ""

archive:
  # Where finished jobs are written before they are purged, in the forms of blobs.url; empty: nowhere.
  url: ""

clock:
  # virtual stands still between calls of /v1/clock:advance (tests). (real or virtual)
  kind: real
  # First instant of a virtual clock, RFC 3339; empty: now.
  start: ""
  # File with milliseconds to add to the wall clock, for tests of stepped clocks; empty: none.
  offset_file: ""

logging:
  # Least severe level written. (info or debug or error or warning)
  level: info
  # text for people, json for log collectors. (text or json)
  format: text

auth:
  # none: anybody who reaches the node may do all; on loopback only. (none or token)
  mode: none
  # File of tokens that may do all, one a line; mode token needs it.
  admin_token_file: ""
