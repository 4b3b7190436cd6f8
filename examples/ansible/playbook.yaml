# ansible-playbook -i inventory.yaml playbook.yaml -e covey_wheel=PATH
- name: Run a covey cluster
  hosts: covey
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    covey: /opt/covey/bin/covey
    covey_cluster_name: "{{ covey_name | default('prod') }}"
    # Without covey_secret, the first run generates one and stores it beside the inventory.
    covey_secret_file: "{{ inventory_dir }}/cluster.secret"

  tasks:
    - name: Look for covey
      ansible.builtin.stat:
        path: "{{ covey }}"
      register: installed

    - name: Install covey
      when: not installed.stat.exists
      block:
        - name: Check that Python can create virtual environments
          ansible.builtin.command:
            argv: ["{{ covey_python | default('python3') }}", -c, import ensurepip]
          register: ensurepip
          changed_when: false
          failed_when: false

        - name: Install the venv module, which Debian and Ubuntu package separately
          ansible.builtin.apt:
            name: python3-venv
            update_cache: true
          when: ensurepip.rc != 0

        - name: Create the virtual environment
          ansible.builtin.command:
            argv: ["{{ covey_python | default('python3') }}", -m, venv, /opt/covey]
            creates: /opt/covey/bin/pip

        - name: Copy the wheel
          ansible.builtin.copy:
            src: "{{ covey_wheel }}"
            dest: /opt/covey/
            mode: "0644"
          register: wheel

        - name: Install the wheel and its dependencies
          ansible.builtin.command:
            argv: "{{ ['/opt/covey/bin/pip', 'install', wheel.dest] + covey_pip_options | default([]) }}"
            creates: "{{ covey }}"

    - name: Put covey on the path
      ansible.builtin.file:
        src: "{{ covey }}"
        dest: /usr/local/bin/covey
        state: link

    - name: Create the configuration directory
      ansible.builtin.file:
        path: /etc/covey
        state: directory
        mode: "0755"

    - name: Write the cluster secret
      ansible.builtin.copy:
        content: "{{ covey_secret if covey_secret is defined
          else lookup('ansible.builtin.password', covey_secret_file, length=48, chars=['ascii_letters', 'digits']) }}\n"
        dest: /etc/covey/cluster.secret
        mode: "0600"
      no_log: true
      diff: false

    - name: Write the node file
      ansible.builtin.template:
        src: node.yaml.j2
        dest: /etc/covey/node.yaml
        mode: "0644"
        validate: "{{ covey }} config check %s"
      notify: Restart covey

    - name: Write the systemd unit
      ansible.builtin.command: "{{ covey }} -o json node install /etc/covey/node.yaml --unit /etc/systemd/system/covey.service"
      register: unit
      changed_when: unit.rc == 0 and (unit.stdout | from_json).data.written
      notify: Restart covey

    - name: Enable the service
      ansible.builtin.systemd_service:
        name: covey
        enabled: true
        daemon_reload: "{{ unit is changed }}"

    - name: Start the service
      ansible.builtin.systemd_service:
        name: covey
        state: started
      register: started

    - name: Restart the nodes whose configuration changed
      ansible.builtin.meta: flush_handlers

    - name: Wait until the node has joined
      ansible.builtin.command: "{{ covey }} --timeout 3m cluster wait-for online"
      changed_when: false

    - name: Apply the cluster settings
      ansible.builtin.command:
        cmd: "{{ covey }} -o json cluster apply -"
        stdin: "{{ lookup('ansible.builtin.file', covey_settings | default('cluster.yaml')) }}"
      run_once: true
      register: applied
      changed_when: applied.rc == 0 and (applied.stdout | from_json).data.changed

  handlers:
    # This keeps the node's services running, and fails if the registry would lose its quorum.
    - name: Restart covey
      ansible.builtin.command: "{{ covey }} node restart"
      throttle: 1
      when: started is not changed
