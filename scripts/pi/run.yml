# Runs a job on the boards from this machine. `harness run` checks the boards before it starts. Pass its arguments as the list
# `options`. All results are written on this machine, none on the boards.
#
#   ansible-playbook -i boards.ini scripts/pi/run.yml -e '{"options": ["--rounds", "5", "--fault", "kill@aggregator,round:2"]}'
- name: Run a job
  hosts: localhost
  connection: local
  gather_facts: false
  vars:
    # The local binary. Its version must match the boards'.
    controller: harness
    testbed_group: boards
    options: []
    testbed_inventory: "{{ ansible_inventory_sources | first }}"
    ssh_options: []
    out: results/run
    # Base folder for relative paths.
    folder: "{{ lookup('env', 'PWD') }}"
  tasks:
    - name: Run the harness
      ansible.builtin.command:
        argv: >-
          {{ [controller, 'run', '--placement', 'ssh', '--inventory', testbed_inventory, '--group', testbed_group, '--quiet',
          '--json', '--out', out] + ssh_options + options }}
        chdir: "{{ folder }}"
      register: job

    - name: Print the location of the results
      ansible.builtin.debug:
        msg: "{{ (job.stdout | from_json).results }}: {{ (job.stdout | from_json).message }}"
