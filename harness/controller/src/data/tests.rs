//! Tests `fetch` against a server on loopback that fails in scripted ways.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use super::*;

fn small_archive() -> Vec<u8> {
    let mut tar = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none()));
    for (name, bytes) in [
        ("cifar-10-batches-bin/data_batch_1.bin", &b"batch"[..]),
        ("cifar-10-batches-bin/deeper/no.bin", b"deeper"),
        ("elsewhere/no.bin", b"elsewhere"),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        tar.append_data(&mut header, name, bytes).unwrap();
    }
    tar.into_inner().unwrap().finish().unwrap()
}

/// How the server answers a request.
#[derive(Clone, Copy)]
enum Answer {
    Whole,
    /// Closes the connection after this many bytes.
    Breaks(usize),
    /// Keeps the connection open after this many bytes.
    Stalls(usize),
    /// Sends at most this many bytes, from the start of the file.
    IgnoresRange(usize),
    /// Sends the file without its length.
    Unmeasured,
    /// Sends a short page instead of the file.
    LoginPage,
    Status(u16),
}

/// Serves `body` with one of `answers` for each request, and then repeats the last. Returns the download, and the
/// first byte that each request asks for.
fn serve(body: &[u8], answers: &[Answer]) -> (Download, Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/archive.tar.gz", listener.local_addr().unwrap());
    let download = Download::new(url, hex(digest::digest(&SHA256, body)));

    let (asked, requests) = mpsc::channel();
    let (body, answers) = (body.to_vec(), answers.to_vec());
    std::thread::spawn(move || {
        let mut stalled = Vec::new();
        for (number, stream) in listener.incoming().enumerate() {
            let mut stream = stream.unwrap();
            let head =
                BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let ranges =
                head.filter_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
            let from = ranges.max().unwrap_or(0);
            let _ = asked.send(from);

            let answer = answers[number.min(answers.len() - 1)];
            let _ = stream.write_all(&response(&body, from, answer));
            stalled.extend(matches!(answer, Answer::Stalls(_)).then_some(stream));
        }
    });
    (Download { max_bytes: 100_000, first_pause: Duration::ZERO, ..download }, requests)
}

fn response(body: &[u8], from: usize, answer: Answer) -> Vec<u8> {
    let total = body.len();
    let with = |head: String, part: &[u8]| {
        [format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n").as_bytes(), part].concat()
    };
    let (from, most) = match answer {
        Answer::Status(status) => return with(format!("{status} No\r\nContent-Length: 0"), b""),
        Answer::Unmeasured => return with("200 OK".into(), body),
        Answer::LoginPage => return with("200 OK".into(), b"Please log in"),
        Answer::Whole => (from, total),
        Answer::Breaks(most) | Answer::Stalls(most) => (from, most),
        Answer::IgnoresRange(most) => (0, most),
    };
    let status = match from {
        0 => "200 OK".into(),
        _ if from >= total => return response(body, from, Answer::Status(416)),
        _ => format!("206 Partial\r\nContent-Range: bytes {from}-{}/{total}", total - 1),
    };
    with(format!("{status}\r\nContent-Length: {}", total - from), &body[from..total.min(from + most)])
}

fn fetched(download: &Download, dir: &Path) -> Result<PathBuf, String> {
    fetch(download, dir, &mut |_| {}).map_err(|error| format!("{error:#}"))
}

#[test]
fn an_archive_is_downloaded_checked_and_unpacked() {
    let dir = tempfile::tempdir().unwrap();
    let into = dir.path().join("data");
    let (mut download, _) = serve(&small_archive(), &[Answer::Whole]);
    download.sha256.make_ascii_uppercase();

    let folder = fetched(&download, &into).unwrap();
    assert_eq!(folder, into.join(BATCHES_DIR));
    assert_eq!(fs::read(folder.join("data_batch_1.bin")).unwrap(), b"batch");
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 1, "only files right below the folder");
    assert_eq!(fs::read_dir(&into).unwrap().count(), 1, "nothing temporary is left");
    assert!(fetched(&download, &into).unwrap_err().contains("already exists"));
}

#[test]
fn a_download_resumes_as_long_as_it_advances() {
    let body = small_archive();
    let (download, requests) = serve(&body, &[Answer::Status(503), Answer::Breaks(100)]);
    fetched(&download, tempfile::tempdir().unwrap().path()).unwrap();
    assert!(requests.try_iter().skip(1).eq((0..body.len()).step_by(100)));
}

#[test]
fn a_stall_is_noticed() {
    let (download, requests) = serve(&small_archive(), &[Answer::Stalls(100), Answer::Whole]);
    let download = Download { stall_timeout: Duration::from_millis(500), ..download };
    let mut events = Vec::new();
    fetch(&download, tempfile::tempdir().unwrap().path(), &mut |event| events.push(event)).unwrap();

    let cause = "the server was silent for 500ms".into();
    assert!(events.contains(&Progress::Retrying { cause, pause: Duration::ZERO }), "{events:?}");
    assert!(requests.try_iter().count() > 1);
}

#[test]
fn a_later_run_continues_the_download() {
    let dir = tempfile::tempdir().unwrap();
    let body = small_archive();
    let (download, _) = serve(&body, &[Answer::Breaks(100), Answer::Status(503)]);
    let error = fetched(&download, dir.path()).unwrap_err();
    assert!(error.contains("503") && error.contains("run this again to continue"), "{error}");

    let (mirror, requests) = serve(&body, &[Answer::Whole]);
    fetched(&mirror, dir.path()).unwrap();
    assert_eq!(Vec::from_iter(requests.try_iter()), [100]);
}

#[test]
fn a_login_page_does_not_cost_what_was_downloaded() {
    let (download, requests) =
        serve(&small_archive(), &[Answer::Breaks(100), Answer::LoginPage, Answer::Whole]);
    fetched(&download, tempfile::tempdir().unwrap().path()).unwrap();
    assert_eq!(Vec::from_iter(requests.try_iter()), [0, 100, 100]);
}

#[test]
fn a_kept_file_is_used_if_it_is_whole_and_removed_if_it_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let body = small_archive();
    let (download, _) = serve(&body, &[Answer::Whole]);
    let part = part_path(&download, dir.path());

    fs::write(&part, "wrong").unwrap();
    assert!(fetched(&download, dir.path()).unwrap_err().contains("wrong checksum") && !part.exists());

    fs::write(&part, &body).unwrap();
    let other_process = File::open(&part).unwrap();
    other_process.lock().unwrap();
    assert!(fetched(&download, dir.path()).unwrap_err().contains("another process"));
    other_process.unlock().unwrap();
    fetched(&download, dir.path()).unwrap();
}

#[test]
fn a_server_that_cannot_resume_is_asked_for_everything_but_not_forever() {
    let body = small_archive();
    let (download, _) = serve(&body, &[Answer::Breaks(100), Answer::IgnoresRange(body.len())]);
    fetched(&download, tempfile::tempdir().unwrap().path()).unwrap();

    let (download, _) = serve(&body, &[Answer::IgnoresRange(100)]);
    assert!(fetched(&download, tempfile::tempdir().unwrap().path()).unwrap_err().contains("in 10 attempts"));
}

#[test]
fn a_wrong_checksum_names_both_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let into = dir.path().join("data");
    let (right, _) = serve(&small_archive(), &[Answer::Whole]);
    let error = fetched(&Download { sha256: "0".repeat(64), ..right.clone() }, &into).unwrap_err();
    assert!(error.contains(&"0".repeat(64)) && error.contains(&right.sha256), "{error}");
    assert!(!into.exists());
}

#[test]
fn a_download_that_cannot_succeed_ends_soon_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let into = dir.path().join("data");
    for (body, answer, cause, attempts) in [
        (&b""[..], Answer::Status(404), "404", 1),
        (b"", Answer::Status(503), "503", 3),
        (&[0; 200_000], Answer::Whole, "larger than the limit", 1),
        (&[0; 200_000], Answer::Unmeasured, "larger than the limit", 1),
        (b"no archive", Answer::Whole, "right checksum", 1),
        (b"", Answer::Whole, "right checksum", 1),
    ] {
        let (download, requests) = serve(body, &[answer]);
        let error = fetched(&download, &into).unwrap_err();
        assert!(error.contains(cause) && !into.exists(), "{error}");
        assert_eq!(requests.try_iter().count(), attempts, "{cause}");
    }
}

#[test]
fn bad_input_is_a_usage_error() {
    let dir = tempfile::tempdir().unwrap();
    for (url, sha256) in [("ftp://x/", "0".repeat(64)), ("http://127.0.0.1:1/", "12".into())] {
        assert!(
            fetch(&Download::new(url.into(), sha256), dir.path(), &mut |_| {}).unwrap_err().is::<Usage>()
        );
    }
}

#[test]
fn status_distinguishes_missing_and_truncated_files() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("test_batch.bin"), b"short").unwrap();
    let status = status(dir.path()).unwrap();
    assert!(!status.is_complete());
    let bytes: Vec<_> =
        status.files.iter().filter(|file| file.expected_bytes.is_some()).map(|file| file.bytes).collect();
    assert_eq!(bytes, [None, None, None, None, None, Some(5)]);
    assert!(check(dir.path(), &[]).unwrap_err().to_string().starts_with("--data "));
    assert!(check(&dir.path().join("nowhere"), &[]).unwrap_err().to_string().contains("nowhere"));
}
