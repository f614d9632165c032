# The fixture and the assertion for the guide "README". See fixtures/page.rs.

# The reader's application, as the unit "web". It is not transient, so that it can be stopped repeatedly.
fixture() {
    for host in server1 server2; do
        ssh "$host" sudo tee /etc/systemd/system/web.service >/dev/null <<'END'
[Service]
ExecStart=/usr/bin/python3 -m http.server 8080 --directory /usr/share/doc
END
        ssh "$host" sudo systemctl start web
    done
}

only_the_remote_instance_is_returned() {
    [ "$(ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul)" = 10.0.2.11 ]
}
