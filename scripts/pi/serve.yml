# Runs `checkpoint-store serve` as a service on the boards, to store your own jobs' checkpoints (docs/JOBS.md).
#
#   checkpoint-store cluster 10.0.0.1 10.0.0.2 10.0.0.3
#   ansible-playbook -i boards.ini scripts/pi/serve.yml -e cluster=$PWD/cluster.toml -e binary=$PWD/dist/checkpoint-store-aarch64
#
# Each board gets its own key from the cluster file's folder. Its node id is its place in the inventory, so pass the addresses to
# `cluster` in that order, or set the host variable `node`. Once the boards have their keys, delete them here.
#
# The service runs as the user that Ansible logs in as, or as -e trainer_user=NAME, and only that user can reach it, at
# unix:/run/checkpoint-store/api.sock. Further options: -e '{"serve_options": "--monitor 0.0.0.0:9466"}'. teardown.yml removes the
# service; the checkpoints stay in /var/lib/checkpoint-store.
#
# Daemons that already run are restarted one at a time, and only while the cluster is healthy. Pass -e rolling=false to skip that check, for
# example for a version with another wire format.
- name: Serve jobs
  hosts: all
  become: true
  force_handlers: true
  gather_subset: ["!all", "!min", service_mgr]
  vars:
    key: "node-{{ node | default(groups['all'].index(inventory_hostname) + 1) }}.key"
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

    # `ansible_user` is undefined if the name comes from the ssh configuration.
    - name: Find the login user
      ansible.builtin.command:
        argv: ["id", "--user", "--name"]
      become: false
      vars:
        ansible_become: false
      register: login
      changed_when: false

    - name: Choose the service's user
      ansible.builtin.set_fact:
        trainer: "{{ trainer_user | default(login.stdout) }}"

    - name: Read the id of the board's cluster
      ansible.builtin.command:
        cmd: grep --max-count 1 '^id =' /var/lib/checkpoint-store/cluster.toml
      register: present
      changed_when: false
      failed_when: false

    - name: Refuse a board of another cluster
      ansible.builtin.fail:
        msg: >-
          this board belongs to another cluster than {{ cluster }}; to start afresh, run teardown.yml, and move
          /var/lib/checkpoint-store away on each board
      when: present.rc == 0 and present.stdout not in lookup('ansible.builtin.file', cluster | realpath).splitlines()

    - name: Copy the program, if it runs on the board
      ansible.builtin.copy:
        src: "{{ binary | realpath }}"
        dest: /usr/local/bin/checkpoint-store
        mode: "0755"
        validate: "%s --version"
      notify: Note that a restart is due

    - name: Create the folder for the cluster file
      ansible.builtin.file:
        path: /var/lib/checkpoint-store
        state: directory
        owner: "{{ trainer }}"
        mode: "0700"

    # The daemon keeps its copy up to date.
    - name: Copy the cluster file if it is missing
      ansible.builtin.copy:
        src: "{{ cluster | realpath }}"
        dest: /var/lib/checkpoint-store/cluster.toml
        force: false
        owner: "{{ trainer }}"
        mode: "0600"
      notify: Note that a restart is due

    - name: Look for the board's key
      ansible.builtin.find:
        paths: /var/lib/checkpoint-store
        patterns: node-*.key
      register: installed_keys

    - name: Copy the board's key if it has none
      ansible.builtin.copy:
        src: "{{ cluster | realpath | dirname }}/{{ key }}"
        dest: /var/lib/checkpoint-store/{{ key }}
        owner: "{{ trainer }}"
        mode: "0600"
      diff: false
      when: installed_keys.matched == 0
      notify: Note that a restart is due

    - name: Write the service's options
      ansible.builtin.copy:
        content: "SERVE_OPTIONS={{ serve_options | default('') }}\n"
        dest: /etc/default/checkpoint-store
        mode: "0644"
      notify: Note that a restart is due

    - name: Copy the services of the daemon and of its jobs
      ansible.builtin.copy:
        content: "{{ lookup('ansible.builtin.file', '../../daemon/' + item) | regex_replace('(?<=[=/])TRAINER', trainer) }}\n"
        dest: /etc/systemd/system/{{ item }}
        mode: "0644"
      loop: [checkpoint-store.service, checkpoint-store-run@.service]
      when: ansible_service_mgr == "systemd"
      notify: Note that a restart is due

  # These come after the handler, so that a daemon is not restarted right after its first start.
  post_tasks:
    - name: Start and enable the service
      ansible.builtin.systemd:
        name: checkpoint-store.service
        daemon_reload: true
        enabled: true
        state: started
      when: ansible_service_mgr == "systemd"

  handlers:
    # systemd removes this folder when the daemon stops. Until then, the note lets an interrupted upgrade be repeated.
    - name: Note that a restart is due
      ansible.builtin.command:
        cmd: mkdir --parents /run/checkpoint-store/restart-due
        removes: /run/checkpoint-store
      when: ansible_service_mgr == "systemd"

- name: Restart the daemons whose files have changed
  hosts: all
  become: true
  gather_facts: false
  # A failure on one board ends the play, so the others keep their quorum.
  serial: 1
  environment:
    CHECKPOINT_STORE_URL: unix:/run/checkpoint-store/api.sock
    CHECKPOINT_STORE_OWNER: "{{ trainer }}"
  tasks:
    - name: Check whether a restart is due
      ansible.builtin.stat:
        path: /run/checkpoint-store/restart-due
      register: note

    - name: Restart
      when: note.stat.exists
      block:
        - name: Check that the cluster is healthy (-e rolling=false skips this)
          ansible.builtin.command: /usr/local/bin/checkpoint-store status --wait 60
          changed_when: false
          when: rolling | default(true) | bool

        - name: Restart the service
          ansible.builtin.systemd:
            name: checkpoint-store.service
            state: restarted

        - name: Wait until the board has caught up
          ansible.builtin.command: /usr/local/bin/checkpoint-store status --wait 300
          changed_when: false
          when: rolling | default(true) | bool
