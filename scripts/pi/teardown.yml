# Reverts setup.yml, deploy.yml and serve.yml, but leaves Debian's packages installed. The journal, the CPU governor and the interface
# settings return to their defaults at the next boot.
- name: Revert all changes
  hosts: all
  become: true
  # No other facts are used.
  gather_subset: ["!all", "!min", service_mgr]
  tasks:
    - name: Disable the benchmark settings
      ansible.builtin.systemd:
        name: harness-measuring.service
        enabled: false
      when: ansible_service_mgr == "systemd"
      failed_when: false

    - name: Stop and disable the jobs
      ansible.builtin.shell:
        cmd: systemctl stop 'checkpoint-store-run@*' && systemctl disable checkpoint-store-run@.service
        removes: /etc/systemd/system/checkpoint-store-run@.service
      when: ansible_service_mgr == "systemd"

    - name: Stop and disable the checkpoint store
      ansible.builtin.systemd:
        name: checkpoint-store.service
        state: stopped
        enabled: false
      when: ansible_service_mgr == "systemd"
      failed_when: false

    - name: Remove the files
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop:
        - "{{ harness_program | default('/usr/local/bin/harness') }}"
        - /usr/local/lib/harness
        - /var/lib/harness
        - /usr/local/sbin/harness-measuring
        - /etc/default/harness-measuring
        - /etc/systemd/system/harness-measuring.service
        - /etc/systemd/journald.conf.d/80-harness-journal.conf
        - /usr/local/bin/checkpoint-store
        - /etc/default/checkpoint-store
        - /etc/systemd/system/checkpoint-store.service
        - /etc/systemd/system/checkpoint-store-run@.service

    # With `-e harness_user=NAME`. Only a user that setup.yml created is removed.
    - name: Check whether the nodes' user exists
      ansible.builtin.getent:
        database: passwd
        key: "{{ harness_user }}"
        fail_key: false
      when: harness_user is defined

    - name: Remove the user that nodes ran as
      ansible.builtin.user:
        name: "{{ harness_user }}"
        state: absent
        remove: true
      when: harness_user is defined and (getent_passwd[harness_user] or ['', '', '', ''])[3] == 'harness nodes'
