#cloud-config
# Turns a new machine with Python 3.14, such as Ubuntu 26.04, into a node; see docs/deploy/containers.md.
# Change the three lines that are marked.

package_update: true
packages: [ca-certificates, python3-venv]

write_files:
  - path: /etc/gradmesh/mesh.key
    permissions: '0600'
    # CHANGE: the line in the file that `mesh key new` writes
    content: PASTE_THE_KEY_HERE
  - path: /etc/gradmesh/node.yaml
    content: |
      listen: /ip4/0.0.0.0/tcp/4001
      bulk-ports: 7000-7015
      mdns: false
      # CHANGE: the name or address of one or more members
      peer: [first.example.org]

runcmd:
  - |
    set -eu
    # CHANGE: where the machine can download the wheel
    wheel=https://files.example.org/gradmesh-0.10.0-py3-none-manylinux_2_28_x86_64.whl
    python3 -m venv /opt/gradmesh
    /opt/gradmesh/bin/pip install "$wheel"
    ln -s /opt/gradmesh/bin/mesh /usr/local/bin/mesh
    useradd --system --home-dir /var/lib/gradmesh gradmesh
    cp /opt/gradmesh/share/gradmesh/deploy/gradmesh.service /etc/systemd/system/
    systemctl daemon-reload
    systemctl enable --now --no-block gradmesh
