"""The systems that wheelsched is compared with: bare RocksDB, a PostgreSQL table and a Redis sorted set."""
