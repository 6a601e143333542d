# Runs `checkpoint-store serve` as a service on the boards, to store your own jobs' checkpoints (docs/JOBS.md).
#
#   checkpoint-store cluster 10.0.0.1 10.0.0.2 10.0.0.3
#   ansible-playbook -i boards.ini scripts/pi/serve.yml -e cluster=$PWD/cluster.toml -e binary=$PWD/checkpoint-store-aarch64
#
# Each board gets its own key from the cluster file's folder. Its node id is its place in the inventory, so pass the addresses to
# `cluster` in that order, or set the host variable `node`. Once the boards have their keys, delete them here.
#
# The service runs as the user that Ansible logs in as, or as -e trainer_user=NAME, and only that user can reach it, at
# unix:/run/checkpoint-store/api.sock. Further options: -e '{"serve_options": "--monitor 0.0.0.0:9466"}'. teardown.yml removes the
# service; the checkpoints stay in /var/lib/checkpoint-store.
- name: Serve jobs
  hosts: all
  become: true
  gather_subset: ["!all", "!min", service_mgr]
  vars:
    trainer: "{{ trainer_user | default(ansible_user | default('root')) }}"
    key: "node-{{ node | default(groups['all'].index(inventory_hostname) + 1) }}.key"
    unit: "{{ lookup('ansible.builtin.file', '../../daemon/checkpoint-store.service') }}"
  tasks:
    - name: Check that a cluster file was given
      ansible.builtin.assert:
        that: cluster is defined
        fail_msg: "name the file that `checkpoint-store cluster` wrote: -e cluster=/path/to/cluster.toml"
      run_once: true

    - name: Check that a binary was given
      ansible.builtin.assert:
        that: binary is defined
        fail_msg: "name the daemon's binary for these boards: -e binary=/path/to/checkpoint-store"
      run_once: true

    - name: Copy the program
      ansible.builtin.copy:
        src: "{{ binary }}"
        dest: /usr/local/bin/checkpoint-store
        mode: "0755"
      notify: Restart the service

    - name: Create the folder for the cluster file
      ansible.builtin.file:
        path: /var/lib/checkpoint-store
        state: directory
        owner: "{{ trainer }}"
        mode: "0700"

    # The daemon keeps its copy up to date.
    - name: Copy the cluster file if it is missing
      ansible.builtin.copy:
        src: "{{ cluster }}"
        dest: /var/lib/checkpoint-store/cluster.toml
        force: false
        owner: "{{ trainer }}"
        mode: "0600"
      notify: Restart the service

    - name: Look for the board's key
      ansible.builtin.find:
        paths: /var/lib/checkpoint-store
        patterns: node-*.key
      register: installed_keys

    - name: Copy the board's key if it has none
      ansible.builtin.copy:
        src: "{{ cluster | dirname }}/{{ key }}"
        dest: /var/lib/checkpoint-store/{{ key }}
        owner: "{{ trainer }}"
        mode: "0600"
      diff: false
      when: installed_keys.matched == 0
      notify: Restart the service

    - name: Write the service's options
      ansible.builtin.copy:
        content: "SERVE_OPTIONS={{ serve_options | default('') }}\n"
        dest: /etc/default/checkpoint-store
        mode: "0644"
      notify: Restart the service

    - name: Copy the service
      ansible.builtin.copy:
        content: "{{ unit | replace('=TRAINER', '=' + trainer) }}\n"
        dest: /etc/systemd/system/checkpoint-store.service
        mode: "0644"
      when: ansible_service_mgr == "systemd"
      notify: Restart the service

    - name: Start and enable the service
      ansible.builtin.systemd:
        name: checkpoint-store.service
        daemon_reload: true
        enabled: true
        state: started
      when: ansible_service_mgr == "systemd"

  handlers:
    - name: Restart the service
      ansible.builtin.systemd:
        name: checkpoint-store.service
        daemon_reload: true
        state: restarted
      when: ansible_service_mgr == "systemd"
