# A three-node cluster on one machine, for trying things out. Run `wheelsched serve -c cluster.yaml --node n1`, then n2 and n3.
# For separate machines, start from three-machines.yaml, which adds the required TLS and authentication.
cluster:
  name: wheelsched
  replication_factor: 3
  nodes:
    - {id: n1, http: "127.0.0.1:8081", peer: "127.0.0.1:7081"}
    - {id: n2, http: "127.0.0.1:8082", peer: "127.0.0.1:7082"}
    - {id: n3, http: "127.0.0.1:8083", peer: "127.0.0.1:7083"}
node:
  data_dir: "./wheelsched-cluster/{id}" # {id} is replaced by the node's name
