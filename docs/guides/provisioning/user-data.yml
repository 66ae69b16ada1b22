#cloud-config
# Joins a new machine to the cluster. Its image has networkdb.
bootcmd:
  # The metadata service would give this file, with its key, to containers and to ordinary accounts.
  - |
    nft -f - <<'EOF'
    table inet metadata {
      chain closed { ip daddr 169.254.169.254 tcp dport 80 drop; ip6 daddr fd00:ec2::254 tcp dport 80 drop; }
      chain forward { type filter hook forward priority 0; jump closed; }
      chain output { type filter hook output priority 0; meta skuid >= 1000 jump closed; }
    }
    EOF

write_files:
  - path: /root/gossip.key
    permissions: "0600"
    content: REPLACE-WITH-THE-LAST-LINE-OF-GOSSIP-KEY

runcmd:
  - networkdb init --ephemeral --key-file /root/gossip.key --peer host1,host2,host3
