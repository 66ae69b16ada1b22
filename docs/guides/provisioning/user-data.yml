#cloud-config
# Joins a new machine to the cluster. Its image has networkdb.
write_files:
  - path: /root/gossip.key
    permissions: "0600"
    content: REPLACE-WITH-THE-LAST-LINE-OF-GOSSIP-KEY

runcmd:
  - networkdb init --ephemeral --key-file /root/gossip.key --peer host1,host2,host3
