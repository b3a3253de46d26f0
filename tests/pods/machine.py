"""Starts Kubernetes inside the namespaces that `launcher.py` has created. The system's Python runs it, without any package.

etcd, the API server, the controllers, the scheduler, the kubelet, kube-proxy, CoreDNS, containerd and runc are real. Each volume is a
small file system in memory, so that a test can fill it.
"""

import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

FIRST_UID = 1_000_000
HOST, PODS, SERVICES = "10.77.0.1", "10.77.16.0/20", "10.77.32.0/24"
VOLUME_COUNT = 100


def sh(script, given=None):
    subprocess.run(["bash", "-ec", script], input=given, text=True, check=True, cwd="/var/lib", stdout=subprocess.DEVNULL)


def until(script):
    sh(f"for _ in $(seq 180); do {script} 2>/dev/null && exit; sleep 1; done; tail -n 5 /var/log/*.log >&2; exit 1")


def start(command):
    with open(f"/var/log/{command.split()[0]}.log", "w") as log:
        subprocess.Popen(command.split(), cwd="/var/lib", stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)


def write(name, content):
    Path("/var/lib", name).write_text(content if isinstance(content, str) else json.dumps(content))


def prepare_namespaces(state):
    """Hide the machine's sockets and state, and set up a network. The kubelet insists on seeing cgroups, so it gets a read-only view."""
    sh(f"""
        mkdir {state}/{{lib,log}}; mount --bind {state}/lib /var/lib; mount --bind {state}/log /var/log; mount -t tmpfs run /run
        kind=$(stat -fc %T /sys/fs/cgroup); mount -t sysfs -o ro sys /sys
        if [ $kind = cgroup2fs ]; then mount -t cgroup2 -o ro cgroup /sys/fs/cgroup; else
          mount -t tmpfs cgroup /sys/fs/cgroup
          for each in $(cut -d: -f2 /proc/self/cgroup); do mount -m -t cgroup -o ro,$each cgroup /sys/fs/cgroup/${{each#name=}}; done
        fi
        mount --make-rshared /; hostname machine
        ip link set lo up; ip link add host type veth peer name spare; ip address add {HOST}/32 dev host
        ip link set host up; ip link set spare up; ip route add {SERVICES} dev host; ip route add blackhole {PODS}""")


def create_credentials():
    token = secrets.token_hex(16)
    write("tokens", f"{token},admin,1,system:masters")
    sh(f"openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=test -addext subjectAltName=IP:{HOST} 2>&1")
    write(
        "kubeconfig",
        {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": f"https://{HOST}:6443", "certificate-authority": "tls.crt"}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        },
    )


def start_container_runtime(tools):
    sh("mkdir -p cni/conf")
    write(
        "cni/conf/pods.conflist",
        {
            "cniVersion": "1.0.0",
            "name": "pods",
            "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": PODS, "routes": [{"dst": "10.77.0.0/16"}]}}],
        },
    )
    write(
        "containerd.toml",
        f"""version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        [plugins."io.containerd.monitor.v1.cgroups"]
        no_prometheus = true
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:1"
        disable_cgroup = true
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni = {{bin_dir = "{tools}/debian/usr/lib/cni", conf_dir = "/var/lib/cni/conf"}}""",
    )
    start("containerd -c containerd.toml")
    until("ctr version")
    sh(f"for image in {tools}/images/*.tar; do ctr -n k8s.io images import $image; done")


def start_control_plane():
    start("etcd --unsafe-no-fsync --log-level=error")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={HOST} --bind-address={HOST} --token-auth-file=tokens
        --service-cluster-ip-range={SERVICES} --tls-cert-file=tls.crt --tls-private-key-file=tls.key --service-account-key-file=tls.crt
        --service-account-signing-key-file=tls.key --service-account-issuer=test --kubelet-preferred-address-types=InternalIP""")
    until("kubectl get --raw /readyz")
    start("kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=tls.crt")
    start("kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0")


def start_node():
    write(
        "kubelet.json",
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "featureGates": {"KubeletInUserNamespace": True},
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "oomScoreAdj": 0,
            "failSwapOn": False,
            "failCgroupV1": False,
            "localStorageCapacityIsolation": False,
            "makeIPTablesUtilChains": False,
            "evictionHard": {"memory.available": "0%"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": "/var/lib/plugins",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [HOST],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
        },
    )
    start(f"kubelet --kubeconfig=kubeconfig --config=kubelet.json --node-ip={HOST}")
    start(f"""kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr={PODS} --oom-score-adj=0 --conntrack-max-per-core=0
        --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0""")
    write("Corefile", f".:53 {{\nbind {HOST}\nkubernetes cluster.local {{\nkubeconfig /var/lib/kubeconfig test\nttl 30\n}}\ncache 30\n}}\n")
    start("coredns")


def create_volumes():
    sh(f"for v in volumes/{{0..{VOLUME_COUNT - 1}}}; do mount -m -t tmpfs -o size=1g,mode=755 data $v; mkdir $v/lost+found; done")
    here = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}
    storage = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
            "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        }
    ]
    storage += [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": f"volume-{n}"},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": f"/var/lib/volumes/{n}"},
                "nodeAffinity": here,
            },
        }
        for n in range(VOLUME_COUNT)
    ]
    sh("kubectl create --validate=false -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": storage}))


def main(tools, state):
    assert Path("/proc/self/uid_map").read_text().split()[:2] == ["0", str(FIRST_UID)]
    if child := os.fork():  # Process 1 only reaps.
        while (ended := os.wait())[0] != child:
            pass
        return os.waitstatus_to_exitcode(ended[1])
    prepare_namespaces(state)
    create_credentials()
    start_container_runtime(tools)
    start_control_plane()
    start_node()
    create_volumes()
    until("kubectl wait node/machine --for=condition=Ready --timeout=1s && kubectl get serviceaccount default")
    print("ready", flush=True)
    sys.stdin.read()
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
