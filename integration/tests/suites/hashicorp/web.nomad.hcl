job "web" {
  group "web" {
    service {
      name    = "web"
      address = "10.1.0.1"
      check {
        type     = "script"
        task     = "web"
        command  = "/bin/grep"
        args     = ["hello", "local/greeting"]
        interval = "1s"
        timeout  = "10s"
      }
    }
    task "web" {
      driver = "raw_exec"
      TASK_LOGIN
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
