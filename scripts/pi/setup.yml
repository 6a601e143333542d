# Prepares boards for packet capture and comparable timings. README.md lists the changes, and teardown.yml reverts
# them.
- name: Prepare boards
  hosts: all
  become: true
  # No other facts are used.
  gather_subset: ["!all", "!min", network, service_mgr]
  vars:
    packages: [ethtool, iproute2, iw, libcap2-bin]
  tasks:
    - name: Look for the packages
      ansible.builtin.command:
        argv: "{{ ['dpkg-query', '--show', '--showformat=${Package} ${db:Status-Status}\\n'] + packages }}"
      register: present
      changed_when: false
      failed_when: false
      tags: packages

    # Only this step needs the internet. Ansible's module `apt` skips the update on a board whose clock is behind.
    - name: Install the missing packages
      ansible.builtin.shell: apt-get update && apt-get install --yes --no-install-recommends {{ packages | join(' ') }}
      environment:
        DEBIAN_FRONTEND: noninteractive
      when: present.stdout.count(' installed') < packages | length
      tags: packages

    # With `-e harness_user=NAME`, and its key in `-e harness_key=$HOME/.ssh/id_ed25519.pub`. That user has no sudo. Pass the same
    # harness_user to deploy.yml, and log in as NAME only for runs.
    - name: Check whether the user exists
      ansible.builtin.getent:
        database: passwd
        key: "{{ harness_user }}"
        fail_key: false
      when: harness_user is defined

    # teardown.yml deletes the user and its home folder, so it must not be an existing account.
    - name: Reject a user that this playbook did not create
      ansible.builtin.fail:
        msg: "harness_user={{ harness_user }}: this user already exists; choose a new user name for the nodes"
      when: harness_user is defined and (getent_passwd[harness_user] or ['', '', '', 'harness nodes'])[3] != 'harness nodes'

    - name: Create the user that nodes run as
      ansible.builtin.user:
        name: "{{ harness_user }}"
        comment: harness nodes
        shell: /bin/bash
      register: user
      when: harness_user is defined

    - name: Create the user's ssh folder
      ansible.builtin.file:
        path: "{{ user.home }}/.ssh"
        state: directory
        owner: "{{ harness_user }}"
        mode: "0700"
      when: harness_user is defined

    - name: Authorize the ssh key
      ansible.builtin.lineinfile:
        path: "{{ user.home }}/.ssh/authorized_keys"
        line: "{{ lookup('ansible.builtin.file', harness_key) }}"
        create: true
        owner: "{{ harness_user }}"
        mode: "0600"
      when: harness_user is defined

    - name: Look for vcgencmd
      ansible.builtin.stat:
        path: /usr/bin/vcgencmd
      register: vcgencmd

    - name: Find the login user
      ansible.builtin.command:
        argv: ["id", "--user", "--name"]
      become: false
      vars:
        ansible_become: false
      register: login
      changed_when: false
      when: vcgencmd.stat.exists

    - name: Let the nodes ask the firmware about throttling
      ansible.builtin.user:
        name: "{{ harness_user | default(login.stdout) }}"
        groups: video
        append: true
      when: vcgencmd.stat.exists

    # Raspberry Pi OS keeps the journal in memory, so a board that has crashed could not say why.
    - name: Keep the journal on disk
      ansible.builtin.copy:
        src: 80-harness-journal.conf
        dest: /etc/systemd/journald.conf.d/
        mode: "0644"
        directory_mode: "0755"
      when: ansible_service_mgr == "systemd"
      notify: Move the journal

    - name: Install the benchmark settings
      ansible.builtin.copy:
        src: harness-measuring.sh
        dest: /usr/local/sbin/harness-measuring
        mode: "0755"
      notify: Apply the settings

    - name: Configure the network interface
      ansible.builtin.copy:
        content: "HARNESS_INTERFACE={{ harness_interface | default(ansible_default_ipv4.interface) }}\n"
        dest: /etc/default/harness-measuring
        mode: "0644"
      notify: Apply the settings

    - name: Install the service that applies the settings at boot
      ansible.builtin.copy:
        src: harness-measuring.service
        dest: /etc/systemd/system/harness-measuring.service
        mode: "0644"
      when: ansible_service_mgr == "systemd"
      notify: Apply the settings

    - name: Enable the service
      ansible.builtin.systemd:
        name: harness-measuring.service
        enabled: true
        daemon_reload: true
      when: ansible_service_mgr == "systemd"

  handlers:
    - name: Apply the settings
      ansible.builtin.command: /usr/local/sbin/harness-measuring

    - name: Move the journal
      ansible.builtin.shell: systemctl restart systemd-journald && journalctl --flush
