# Prepares boards for packet capture and comparable timings. README.md lists the changes, and teardown.yml reverts
# them.
- name: Prepare boards
  hosts: all
  become: true
  # No other facts are used.
  gather_subset: ["!all", "!min", network, service_mgr]
  tasks:
    - name: Install packages
      ansible.builtin.apt:
        name: [chrony, ethtool, iproute2, iw, libcap2-bin]
        state: present
        update_cache: true
        cache_valid_time: 3600
      tags: packages

    # With `-e harness_user=NAME`, and its key in `-e harness_key=$HOME/.ssh/id_ed25519.pub`. Then log in as NAME
    # (ansible_user in the inventory); deploy.yml needs a user who may use sudo.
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

    - name: Enable clock synchronization
      ansible.builtin.systemd:
        name: chrony.service
        enabled: true
        state: started
      when: ansible_service_mgr == "systemd"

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
