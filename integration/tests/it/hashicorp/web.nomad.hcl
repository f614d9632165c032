job "web" {
  group "web" {
    service {
      name    = "web"
      address = "10.1.0.1"
      check {
        type     = "script"
        task     = "web"
        command  = "/bin/grep"
        args     = ["hello", "${NOMAD_TASK_DIR}/greeting"]
        interval = "1s"
        timeout  = "10s"
      }
    }
    task "web" {
      driver = "raw_exec"
      consul {}
      config {
        command = "/bin/sleep"
        args    = ["300"]
      }
      template {
        data        = "{{ key \"greeting\" }}"
        destination = "local/greeting"
        change_mode = "noop"
      }
    }
  }
}
