# Copies the program to each board where its checksum differs. The old binary is replaced atomically.
#
#   ansible-playbook -i boards.ini scripts/pi/deploy.yml -e binary=$PWD/dist/harness-aarch64
#
# With `-e shards=$PWD/shards` (the output of `harness data shards --inventory boards.ini`), also copies each board's shard of
# the dataset. Run with `--data /var/lib/harness/shard.tar.gz` to use it.
#
# For a binary with the engine `torch`, add `-e libtorch=$LIBTORCH`.
- name: Deploy the program
  hosts: all
  become: true
  gather_facts: false
  vars:
    data_file: /var/lib/harness/shard.tar.gz
    program: "{{ harness_program | default('/usr/local/bin/harness') }}"
  tasks:
    - name: Check that a binary was given
      ansible.builtin.assert:
        that: binary is defined
        fail_msg: "name the binary for these boards: -e binary=/path/to/harness"
      run_once: true

    # An existing folder keeps its mode, because it may be a user's home.
    - name: Create the program folder if it is missing
      ansible.builtin.command:
        argv: ["install", "--directory", "--mode=0755", "{{ program | dirname }}"]
        creates: "{{ program | dirname }}"

    - name: Find the login user
      ansible.builtin.command:
        argv: ["id", "--user"]
      become: false
      vars:
        ansible_become: false
      register: login
      changed_when: false

    # Whoever can run the program can capture everybody's packets. The kernel drops the capabilities if its owner changes it.
    - name: Copy the program, for the login user only
      ansible.builtin.copy:
        src: "{{ binary | realpath }}"
        dest: "{{ program }}"
        owner: "{{ harness_user | default(login.stdout) }}"
        mode: "0500"

    - name: Read the program's capabilities
      ansible.builtin.command:
        argv: ["getcap", "{{ program }}"]
      register: capabilities
      changed_when: false

    # Copying a file drops its capabilities.
    - name: Allow packet capture without root
      ansible.builtin.command:
        argv: ["setcap", "cap_net_raw,cap_net_admin=ep", "{{ program }}"]
      when: "'cap_net_raw' not in capabilities.stdout"

    # The program looks there by itself. With capabilities, it would ignore LD_LIBRARY_PATH.
    - name: Copy libtorch
      ansible.builtin.copy:
        src: "{{ libtorch | realpath }}/lib/"
        dest: /usr/local/lib/harness/
        mode: "0644"
        directory_mode: "0755"
      when: libtorch is defined

    - name: Check that the program runs
      ansible.builtin.command:
        argv: ["{{ program }}", "--version"]
      register: version
      changed_when: false

    - name: Create the data folder
      ansible.builtin.file:
        path: "{{ data_file | dirname }}"
        state: directory
        mode: "0755"
      when: shards is defined

    # Each board gets only its own shard. `harness` assigns the shards, because Ansible's order of hosts in nested groups is
    # not deterministic.
    - name: Copy the board's shard of the dataset
      ansible.builtin.copy:
        src: "{{ shards }}/{{ inventory_hostname }}.tar.gz"
        dest: "{{ data_file }}"
        owner: "{{ harness_user | default(login.stdout) }}"
        mode: "0600"
      when: shards is defined

    - name: Print the version
      ansible.builtin.debug:
        var: version.stdout
