# A three-member etcd cluster for trying out locker, on ports 2379, 2380 and 2381 of 127.0.0.1.
#
# This file also works with docker-compose 1.29. That version has no --wait, so run `up -d`, and then
# `ps` until all members are healthy.
#
# Each member advertises its address on the host, so clients can use endpoint auto-sync. The members
# reach each other by service name, on the network of the Compose project that is named in .env.

x-member: &member
  image: gcr.io/etcd-development/etcd:v3.7.5
  restart: unless-stopped # restart after a crash or a reboot
  healthcheck:
    # The image has no shell, so run etcdctl directly. The check is a linearizable read, which
    # succeeds only if the cluster has quorum.
    test: ["CMD", "/usr/local/bin/etcdctl", "endpoint", "health"]
    interval: 2s
    timeout: 6s
    retries: 30

services:
  etcd0:
    <<: *member
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["etcd0:/var/lib/etcd"]
    command:
      - /usr/local/bin/etcd
      - --name=etcd0
      - --data-dir=/var/lib/etcd/etcd0
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd0:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=locker

  etcd1:
    <<: *member
    ports: ["127.0.0.1:2380:2379"]
    volumes: ["etcd1:/var/lib/etcd"]
    command:
      - /usr/local/bin/etcd
      - --name=etcd1
      - --data-dir=/var/lib/etcd/etcd1
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:2380
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd1:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=locker

  etcd2:
    <<: *member
    ports: ["127.0.0.1:2381:2379"]
    volumes: ["etcd2:/var/lib/etcd"]
    command:
      - /usr/local/bin/etcd
      - --name=etcd2
      - --data-dir=/var/lib/etcd/etcd2
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:2381
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd2:2380
      - --initial-cluster=etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
      - --initial-cluster-token=locker

volumes:
  etcd0:
  etcd1:
  etcd2:
