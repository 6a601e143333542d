//! What a stored folder keeps, and what happens to files that change during a put.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};

use crate::hosts::Hosts;

/// Creates the folder `ckpt` with every kind of entry.
pub(crate) const ORDINARY_FOLDER: &str = r#"set -e
long=$(printf 'd%.0s' $(seq 120))
mkdir -p ckpt/step-20/empty ckpt/$long && cd ckpt
head -c 600000 /dev/urandom > step-20/model.pt
echo old > last.ckpt; echo new > last-v1.ckpt; echo true > $long/resume.sh; chmod +x $long/resume.sh
ln -s step-20/ latest; ln -s ../latest/model.pt step-20/best; ln -s ./$long/resume.sh far; ln -s gone dangling
ln last.ckpt twin.ckpt
touch -d @1700000000.000000002 last-v1.ckpt; touch -d @1700000000.000000001 last.ckpt
"#;

/// Describes everything that a checkpoint keeps of `folder`. `time` is a format of `find -printf`.
pub(crate) fn listing(hosts: &Hosts, host: u8, folder: &str, time: &str) -> String {
    let find = format!("find . -mindepth 1 -printf '%p %y %l {time}\\n' -type f -executable -print");
    hosts.ok(host, &format!("cd {folder} && ({find}; find . -type f -exec cksum {{}} +) | sort"))
}

/// Sends `archive` to a path below the checkpoints of job `j`, and returns the body of the successful response.
pub(crate) fn exchange(hosts: &Hosts, method: &str, path: &str, archive: &[u8]) -> Vec<u8> {
    let mut socket = UnixStream::connect(hosts.dir(1).join("api.sock")).unwrap();
    let head =
        format!("{method} /v1/jobs/j/checkpoints/{path} HTTP/1.1\r\nhost: localhost\r\nconnection: close");
    let head =
        format!("{head}\r\ncontent-type: application/x-tar\r\ncontent-length: {}\r\n\r\n", archive.len());
    socket.write_all(&[head.as_bytes(), archive].concat()).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    assert!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
    response.split_off(response.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4)
}

#[test]
fn a_folder_keeps_times_modes_links_and_empty_folders() {
    let hosts = Hosts::single();
    hosts.ok(1, ORDINARY_FOLDER);
    let expected = listing(&hosts, 1, "ckpt", "%T@");
    hosts.ok(1, "cd ckpt; mkfifo pipe; mkdir -m 0 lost+found; touch .checkpoint-ready");
    drop(UnixListener::bind(hosts.dir(1).join("ckpt/socket")).unwrap());
    hosts.ok(1, "checkpoint-store put --job j ckpt && checkpoint-store get --job j back");
    assert_eq!(listing(&hosts, 1, "back", "%T@"), expected);
    hosts.exits(1, "checkpoint-store put --job j back", 0, "stored round 1 ");

    fs::write(hosts.dir(1).join("got.tar"), exchange(&hosts, "GET", "1", &[])).unwrap();
    hosts.ok(1, "rmdir ckpt/lost+found; mkdir untarred; tar -C untarred -xf got.tar");
    assert_eq!(listing(&hosts, 1, "untarred", "%T@"), expected);
    for (format, time) in [("posix", "%T@"), ("gnu", "%Ts")] {
        hosts.ok(1, &format!("tar -C ckpt --format={format} -cf put.tar ."));
        exchange(&hosts, "PUT", "next", &fs::read(hosts.dir(1).join("put.tar")).unwrap());
        hosts.ok(1, &format!("checkpoint-store get --job j {format}"));
        assert_eq!(listing(&hosts, 1, format, time), listing(&hosts, 1, "back", time), "{format}");
        for name in ["twin.ckpt", "last.ckpt"] {
            assert_eq!(exchange(&hosts, "GET", &format!("latest/files/{name}"), &[]), b"old\n");
        }
    }
}

#[test]
fn a_checkpoint_above_the_limit_is_refused_before_it_is_read() {
    let hosts = Hosts::single();
    hosts.ok(1, "truncate -s 129G file; mkdir folder; truncate -s 65G folder/a folder/b");
    for path in ["file", "folder"] {
        hosts.exits(1, &format!("timeout 5 checkpoint-store put --job j {path}"), 2, "exceeds the limit");
    }

    // None of these requests ends, so only a refusal can answer it.
    let mut header = tar::Header::new_gnu();
    header.set_path("a").unwrap();
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_size(129 << 30);
    header.set_cksum();
    for (content_type, bytes, start) in [
        ("octet-stream", (128_u64 << 30) + 1, &[][..]),
        ("x-tar", 130 << 30, &[]),
        ("x-tar", 128 << 30, &[&header.as_bytes()[..], &[0; 8 << 20]].concat()),
    ] {
        let mut socket = UnixStream::connect(hosts.dir(1).join("api.sock")).unwrap();
        socket.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
        let head = "PUT /v1/jobs/j/checkpoints/1 HTTP/1.1\r\nhost: localhost";
        let head =
            format!("{head}\r\ncontent-type: application/{content_type}\r\ncontent-length: {bytes}\r\n\r\n");
        // The daemon may close the connection before it has all of this.
        let _ = socket.write_all(&[head.as_bytes(), start].concat());

        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 413", "{content_type} of {bytes} bytes");
    }
}

#[test]
fn links_that_leave_the_folder_are_refused_until_they_are_excluded() {
    let hosts = Hosts::single();
    hosts.ok(1, "mkdir -p ckpt/a/logs ckpt/logs; cd ckpt; touch a/x a/x.tmp a/logs/y logs/y; ln -s .. a/up");
    hosts.ok(1, "ln -s $PWD/ckpt/a/x ckpt/a/absolute");
    for target in ["/etc/passwd", "../../cluster.toml", "up/../cluster.toml"] {
        let refusal =
            "ckpt/a/out is a link that may lead out of the folder; change it, or leave it out with --exclude";
        hosts.exits(
            1,
            &format!("ln -sfn {target} ckpt/a/out; checkpoint-store put --job j ckpt"),
            2,
            refusal,
        );
    }
    hosts.exits(
        1,
        "CHECKPOINT_STORE_EXCLUDE='[' checkpoint-store put --job j ckpt",
        2,
        "_EXCLUDE has the line",
    );
    hosts.ok(1, "CHECKPOINT_STORE_EXCLUDE='*.tmp\n/logs/' checkpoint-store put --job j --exclude a/out ckpt");
    let found =
        hosts.ok(1, "checkpoint-store get --job j back >&-; find back -printf '%P>%l\\n' | LC_ALL=C sort");
    assert_eq!(found, ">\na/absolute>../a/x\na/logs/y>\na/logs>\na/up>..\na/x>\na>\n");
}

#[test]
fn a_log_may_grow_during_a_put_but_a_checkpoint_file_may_not() {
    let hosts = Hosts::single();
    hosts.ok(
        1,
        "mkdir ckpt; head -c 16000000 /dev/zero > ckpt/big; echo 1 | tee ckpt/train.log > ckpt/model.json",
    );
    let listener = UnixListener::bind(hosts.dir(1).join("proxy.sock")).unwrap();
    // The put has scanned the folder when it connects, and cannot get past `big` until the proxy reads.
    let put_during = |change: &str| {
        let command = "checkpoint-store put --job j --url unix:$PWD/proxy.sock ckpt";
        let mut put = hosts.spawn(1, command, "put.log");
        let (client, _) = listener.accept().unwrap();
        hosts.ok(1, change);
        let daemon = UnixStream::connect(hosts.dir(1).join("api.sock")).unwrap();
        std::thread::scope(|scope| {
            for (mut from, mut to) in [(&client, &daemon), (&daemon, &client)] {
                scope.spawn(move || {
                    (std::io::copy(&mut from, &mut to), to.shutdown(std::net::Shutdown::Write))
                });
            }
        });
        put.wait().code().unwrap()
    };
    assert_eq!(put_during("echo 2 >> ckpt/train.log"), 0);
    assert_eq!(hosts.ok(1, "checkpoint-store get --job j back >&-; cat back/train.log"), "1\n");
    for (change, file) in [("echo 2 >>", "model.json"), (": >", "train.log"), ("rm", "model.json")] {
        assert_eq!(put_during(&format!("{change} ckpt/{file}")), 1);
        let log = hosts.read(1, "put.log");
        let error = log.lines().last().unwrap();
        assert!(error.contains(&format!("ckpt/{file} changed")) && error.contains("--exclude"), "{log}");
    }
    hosts.exits(1, "checkpoint-store get --job j --round 2 none", 1, "it retains 1");
}

#[test]
fn a_download_that_is_cut_short_or_leaves_its_folder_writes_nothing() {
    let hosts = Hosts::new();
    hosts.ok(1, "mkdir -p in/real outside; touch in/real/x; ln -s ../../outside in/link; tar -C in -cf whole.tar real");
    hosts.ok(1, "tar -C in -cf through.tar --transform s,^real,link, link real/x");
    let [whole, through] =
        ["whole.tar", "through.tar"].map(|name| fs::read(hosts.dir(1).join(name)).unwrap());
    let listener = UnixListener::bind(hosts.dir(1).join("api.sock")).unwrap();
    for (body, error) in [(&whole[..512], "is incomplete"), (&through[..], "may lead out of the folder")] {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let head = "HTTP/1.1 200 OK\r\ncheckpoint-round: 1\r\ncontent-type: application/x-tar";
                let (mut client, _) = listener.accept().unwrap();
                assert!(client.read(&mut [0; 4096]).unwrap() > 0);
                let head = format!("{head}\r\ncontent-length: {}\r\n\r\n", body.len());
                client.write_all(&[head.as_bytes(), body].concat()).unwrap();
            });
            hosts.exits(1, "checkpoint-store get --job j back", 1, error);
        });
    }
    assert_eq!(hosts.ok(1, "find . -name back -o -name '.checkpoint-*' -o -path './outside/*'"), "");
}
