# Copies the boards' system logs (under-voltage, throttling, Wi-Fi) into a run's folder, and generates the report.
# The nodes' logs and captures are already in that folder.
#
#   ansible-playbook -i boards.ini scripts/pi/collect.yml -e results=$PWD/results/run/20261127T001923Z-vm
- name: Collect system logs
  hosts: all
  gather_facts: false
  become: true
  vars:
    questions:
      - uname -a
      - timedatectl
      - vcgencmd get_throttled
      - iw dev
      - dmesg --level=emerg,alert,crit,err,warn
      - journalctl --boot=-1 --priority=warning --lines=100 --no-pager
  tasks:
    - name: Check that a results folder was given
      ansible.builtin.assert:
        that: results is defined
        fail_msg: "name the folder of a run: -e results=/path/to/results/run/..."
      run_once: true

    - name: Read the logs
      ansible.builtin.shell: "{% for question in questions %}echo '# {{ question }}'; {{ question }} 2>&1; {% endfor %}true"
      register: answers
      changed_when: false

    - name: Create the log folder
      ansible.builtin.file:
        path: "{{ results }}/boards"
        state: directory
        mode: "0755"
      delegate_to: localhost
      become: false
      run_once: true

    - name: Save the logs
      ansible.builtin.copy:
        content: "{{ answers.stdout }}\n"
        dest: "{{ results }}/boards/{{ inventory_hostname }}.txt"
        mode: "0644"
      delegate_to: localhost
      become: false

- name: Generate the report
  hosts: localhost
  connection: local
  gather_facts: false
  vars:
    controller: harness
  tasks:
    - name: Run the report command
      ansible.builtin.command:
        argv: ["{{ controller }}", "report", "{{ results }}"]
      changed_when: false
