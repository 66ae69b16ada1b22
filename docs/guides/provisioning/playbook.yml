# Makes the hosts of the group `containers` one cluster with the network `app`. The package and gossip.key are beside this file.
- hosts: containers
  become: true
  gather_facts: false
  vars:
    package: networkdb.deb
  tasks:
    - name: Copy the package and the key
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: /root/
        mode: "0600"
      loop: ["{{ package }}", gossip.key]
      diff: false

    - name: Install the package
      ansible.builtin.apt:
        deb: /root/{{ package | basename }}

    - name: Join the cluster
      ansible.builtin.command: >
        networkdb init --key-file /root/gossip.key --peer {{ groups.containers[:3] | join(",") }} -o json
      register: init
      changed_when: init.rc == 0 and (init.stdout | from_json).changed

    - name: Create the networks
      ansible.builtin.command:
        cmd: networkdb apply -
        stdin: "{{ {'networks': [{'name': 'app', 'discovery': true}]} | to_json }}"
      register: applied
      changed_when: applied.stdout != "nothing to change"
      run_once: true
