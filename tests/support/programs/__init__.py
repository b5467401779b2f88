"""Third-party programs as the tests run them: etcd, Kubernetes, Patroni, systemd, Chromium and job queues."""
