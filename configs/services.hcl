# The services of a host, in one file or one file each. Apply changes with `tribune reload` or SIGHUP.

service {
  name = "web"
  id   = "web-1"
  port = 80
  tags = ["v2", "primary"]

  meta {
    team = "shop"
  }

  weights {
    passing = 10
    warning = 1
  }

  check {
    id       = "web-1-http"
    name     = "home page"
    http     = "http://127.0.0.1:80/health"
    interval = "10s"
    timeout  = "2s"

    # Turn critical after two consecutive failures; one success makes the check passing again.
    failures_before_critical = 2

    # Report a warning if the response takes at least this long.
    slow_warning = "500ms"

    # Deregister the service after it has been critical for this long.
    deregister_critical_service_after = "24h"
  }
}

service {
  name = "worker"

  # The service renews this check itself: PUT /v1/agent/check/pass/service:worker
  check {
    ttl = "30s"
  }
}

# A node check belongs to no service. While it is critical, all services on the host are excluded from discovery.
check {
  id       = "disk"
  name     = "space on /"
  interval = "60s"

  # The initial status until the first run, which happens within one interval. The default is critical.
  status = "passing"

  host {
    resource         = "disk"
    path             = "/"
    warning_percent  = 85
    critical_percent = 95
  }
}
