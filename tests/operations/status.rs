//! Tests that `status` and the status page tell the person on call what is wrong.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::backup::put_jobs;
use crate::hosts::{Hosts, wait_for};

fn page_with(hosts: &Hosts, host: u8, text: &str) -> String {
    wait_for(text, || Some(hosts.http(host, "GET", "/")).filter(|page| page.contains(text)))
}

#[test]
#[ignore = "needs strace"]
fn run_asks_only_for_the_state_of_its_own_job() {
    let hosts = Hosts::single();
    put_jobs(&hosts, 2);
    let strace = "strace --follow-forks --string-limit=60 --output=trace --trace=writev";
    hosts.ok(1, &format!("{strace} checkpoint-store run --job own --dir ckpt -- sh -c 'date > ckpt/model'"));

    let path = "/v1/status/jobs?job=own";
    assert_eq!(hosts.ok(1, "grep -o '/v1/status/jobs[^ ]*' trace | sort -u").trim(), path);
    assert_eq!(hosts.http(1, "GET", path).matches(r#""job":"#).count(), 1);
}

/// Returns the document at `url` in a browser with `options`.
pub(crate) fn in_browser(hosts: &Hosts, options: &str, url: &str) -> String {
    assert!(hosts.succeeds(1, "command -v chromium"), "this test needs chromium");
    let sandbox = if rustix::process::geteuid().is_root() { "--no-sandbox" } else { "" };
    let quiet = "--disable-gpu --disable-background-networking --disable-component-update --no-first-run --no-proxy-server";
    let browser = format!("chromium --headless {sandbox} {quiet} --user-data-dir=profile");
    hosts.ok(1, &format!("{browser} {options} --dump-dom {url} 2>&-"))
}

#[test]
fn the_page_links_to_the_other_hosts_and_names_a_failed_job_and_a_lost_majority() {
    let mut hosts = Hosts::three("");
    for host in 1..=3 {
        hosts.start(host, &format!("--monitor {}{host}:947{host}", hosts.network));
    }
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    let page = page_with(&hosts, 1, r#"class="healthy""#);
    for host in [2, 3] {
        assert!(page.contains(&format!(r#"<a href="http://{}{host}:947{host}/">"#, hosts.network)), "{page}");
    }

    hosts.ok(1, "checkpoint-store put --job plates --round 41 cluster.toml");
    assert!(!hosts.succeeds(1, "checkpoint-store run --job cups --dir ckpt --max-failures 1 -- false"));
    page_with(&hosts, 1, r#"class="alarm" id="verdict">job cups has failed"#);

    hosts.daemons.retain(|host, _| *host == 1);
    let page = page_with(&hosts, 1, "unavailable: a write needs 2");
    let remedy = "If most hosts are lost for good, run `checkpoint-store recover`";
    for shown in [remedy, "because no leader answers", "<td>plates</td>", ":9473/"] {
        assert!(page.contains(shown), "{shown}: {page}");
    }
    hosts.exits(1, "checkpoint-store status", 3, remedy);
}

#[test]
fn the_probes_are_answered_while_other_clients_hold_the_monitor() {
    let mut hosts = Hosts::new();
    let monitor = format!("{}1:9466", hosts.network);
    hosts.start(1, &format!("--advertise {}1 --monitor {monitor}", hosts.network));
    hosts.logs(1, "ready for jobs");
    let probe = |path| {
        let request = ureq::get(format!("http://{monitor}/{path}")).config().proxy(None);
        // That of the manifest for Kubernetes.
        request.timeout_global(Some(Duration::from_secs(5))).build().call()
    };
    wait_for("readiness", || probe("readyz").ok());

    let crowd = Vec::from_iter((0..600).map(|_| TcpStream::connect(&monitor).unwrap()));
    std::thread::scope(|scope| {
        let probes = scope.spawn(|| ["livez", "readyz"].map(|path| probe(path).map(drop)));
        while !probes.is_finished() {
            for mut client in &crowd {
                // A displaced connection is closed.
                let _ = client.write_all(b"GET /metrics HTTP/1.1\r\n\r\n");
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        probes.join().unwrap().into_iter().for_each(Result::unwrap);
    });
}

#[test]
#[ignore = "needs chromium"]
fn an_open_page_says_how_old_it_is_and_stops_looking_healthy_without_its_daemon() {
    let hosts = Hosts::single();
    let page = page_with(&hosts, 1, "healthy: ");
    let script = hosts.http(1, "GET", "/page.js");

    // The browser's time runs ahead, so a stand-in repeats the daemon's responses, and fails after one update.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let pages = [page.clone(), page.replace("no job yet", "no job now")];
    let pages = Arc::new(Mutex::new(pages.into_iter()));
    let answer = move |mut stream: TcpStream| {
        let head = BufReader::new(&stream).lines().map_while(Result::ok);
        let head = Vec::from_iter(head.take_while(|line| !line.is_empty()));
        let response = match head.first().and_then(|line| line.split(' ').nth(1)) {
            Some("/") => pages.lock().unwrap().next(),
            Some("/page.js") => Some(script),
            _ => None,
        };
        let _ = stream.write_all(response.unwrap_or_default().as_bytes());
    };
    std::thread::spawn(move || {
        // The browser also opens connections that it never uses.
        for stream in listener.incoming().flatten() {
            let answer = answer.clone();
            std::thread::spawn(move || answer(stream));
        }
    });

    let shown = in_browser(&hosts, "--virtual-time-budget=85500", &url);
    for text in ["no job now", r#"class="stale""#, "<title>out of date", "This page is 7"] {
        assert!(shown.contains(text), "{text}: {shown}");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn status_and_the_page_name_a_save_that_no_replica_has() {
    let mut hosts = Hosts::three("");
    hosts.start(1, "");
    let _small = [2, 3].map(|host| hosts.start_on_small_disk(host, ""));
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);

    let script = "head -c 30000000 /dev/urandom > ckpt/model; checkpoint-store put ckpt; exec sleep 600";
    let run = format!("checkpoint-store run --job plates --dir ckpt -- sh -c '{script}'");
    let _run = hosts.spawn(1, &run, "run.log");

    let note = "round 1 is only on node 1, and the replicas have none";
    wait_for(note, || hosts.output(2, "checkpoint-store status").contains(note).then_some(()));
    assert!(page_with(&hosts, 2, note).contains(">Lag</th>"));
}
