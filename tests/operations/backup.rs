//! `backup` and `restore`.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::folders::{ORDINARY_FOLDER, listing};
use crate::hosts::{Hosts, Process, wait_for};
use crate::runbook::RUNBOOK;

const BACKUP: &str = "checkpoint-store backup ../backup";
const RESTORE: &str = "checkpoint-store restore ../backup";

/// Stores a file of 300 kB as each of `rounds` of job `a`, and keeps it as `../round-N`.
fn put(hosts: &Hosts, host: u8, rounds: &str) {
    let put =
        "head -c 300000 /dev/urandom > ../round-$n; checkpoint-store put --job a --round $n ../round-$n";
    hosts.ok(host, &format!("set -e; for n in {rounds}; do {put}; done"));
}

/// Returns everything that `ls` and `retain` show of `job`, except the number of copies.
fn shown(hosts: &Hosts, host: u8, job: &str) -> String {
    hosts.ok(
        host,
        &format!("checkpoint-store ls --job {job} | sed 's/[0-9]$//'; checkpoint-store retain --job {job}"),
    )
}

fn state(hosts: &Hosts, host: u8, job: &str) -> String {
    let response = hosts.http(host, "GET", "/v1/status/jobs");
    let (_, rest) = response.split_once(&format!("\"job\":\"{job}\",\"state\":\"")).unwrap();
    rest.split('"').next().unwrap().into()
}

/// A command whose requests to the daemon pass through the test.
struct Intercepted {
    process: Process,
    listener: UnixListener,
    daemon: std::path::PathBuf,
}

/// Copies the rest of a request in the background.
fn pass_on(client: &UnixStream, daemon: &UnixStream) {
    let mut from = client.try_clone().unwrap();
    let mut to = daemon.try_clone().unwrap();
    std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
}

impl Intercepted {
    fn start(hosts: &Hosts, host: u8, command: &str) -> Self {
        hosts.ok(host, "rm -f proxy.sock intercepted.log");
        let listener = UnixListener::bind(hosts.dir(host).join("proxy.sock")).unwrap();
        listener.set_nonblocking(true).unwrap();
        let process = hosts.spawn(host, &format!("{command} --url unix:$PWD/proxy.sock"), "intercepted.log");
        Self { process, listener, daemon: hosts.dir(host).join("api.sock") }
    }

    /// Forwards requests until the command exits. Returns the bytes of each response.
    fn serve_all(&mut self) -> Vec<u64> {
        let mut responses = Vec::new();
        loop {
            let next = wait_for("a request, or the end", || match self.listener.accept() {
                Ok((client, _)) => Some(Some(client)),
                Err(_) => self.process.has_exited().then_some(None),
            });
            let Some(mut client) = next else { return responses };

            let mut daemon = UnixStream::connect(&self.daemon).unwrap();
            pass_on(&client, &daemon);
            responses.push(std::io::copy(&mut daemon, &mut client).unwrap_or(0));
        }
    }

    /// Forwards requests until one has `text` in its first line. Returns a function that forwards that request,
    /// and up to the given number of bytes of its response.
    fn until(&self, text: &str) -> impl FnOnce(u64) -> UnixStream + use<> {
        loop {
            let (mut client, _) = wait_for(text, || self.listener.accept().ok());
            let mut start = vec![0; 1024];
            let length = client.read(&mut start).unwrap();
            start.truncate(length);
            let is_awaited = String::from_utf8_lossy(&start).lines().next().unwrap().contains(text);
            let mut daemon = UnixStream::connect(&self.daemon).unwrap();
            let forward = move |limit| {
                daemon.write_all(&start).unwrap();
                pass_on(&client, &daemon);
                let _ = std::io::copy(&mut daemon.take(limit), &mut client);
                client
            };
            if is_awaited {
                return forward;
            }
            forward(u64::MAX);
        }
    }
}

#[test]
fn a_backup_outlives_all_hosts_and_a_copy_that_keeps_only_contents() {
    let mut hosts = Hosts::running("");
    hosts.ok(1, ORDINARY_FOLDER);
    let folder = listing(&hosts, 1, "ckpt", "%T@");
    hosts.ok(1, "checkpoint-store retain --job best --last 1 --best 1 --mode max");
    for (round, metric) in [(1, 0.1), (2, 0.9), (3, 0.2), (5, 0.3)] {
        hosts.ok(1, &format!("checkpoint-store put --job best --round {round} --metric {metric} ckpt"));
        hosts.ok(1, "checkpoint-store pin --job best 1");
    }
    put(&hosts, 1, "1 2");
    hosts.ok(
        1,
        "checkpoint-store run --job done --dir out -- sh -c 'echo 1 > out/model; checkpoint-store put out'",
    );
    assert!(hosts.http(1, "POST", "/v1/jobs/a/finish").contains("job a is not stopped"));
    assert!(hosts.http(1, "POST", "/v1/jobs/a/stop").starts_with("HTTP/1.1 204"));
    hosts.exits(2, BACKUP, 0, "job best: rounds 5, 2, 1; copied 1.8");
    put(&hosts, 1, "3");
    hosts.exits(3, BACKUP, 0, "job a: rounds 3, 2; copied 300");
    hosts.exits(3, BACKUP, 0, "job best: rounds 5, 2, 1; copied 0 ");
    assert_eq!(hosts.ok(1, "ls ../backup/jobs/a | cut -c 1 | xargs"), "2 2 2 3 3 3\n");
    hosts.ok(1, "cmp ../round-3 ../backup/jobs/a/3-*.data");
    let jobs = ["a", "best", "done"];
    let expected = jobs.map(|job| shown(&hosts, 1, job));

    hosts.daemons.retain(|host, _| *host == 1);
    hosts.exits(1, "checkpoint-store backup ../other --store store", 2, "its daemon is running");
    hosts.daemons.clear();
    hosts.ok(1, "checkpoint-store backup ../rescued --store store");
    hosts.ok(4, "rm -r ../host[123]; cd ..; mv backup original; mkdir backup; cd original; find . -type f -exec cp --parents --no-preserve=mode {} ../backup \\;");
    for (host, restore) in [(4, RESTORE), (5, "checkpoint-store restore ../rescued")] {
        hosts.start_alone(host);
        hosts.ok(host, restore);
        assert_eq!(jobs.map(|job| shown(&hosts, host, job)), expected);
        assert_eq!(jobs.map(|job| state(&hosts, host, job)), ["stopped", "waiting", "finished"]);
        hosts.ok(
            host,
            "checkpoint-store get --job best back && checkpoint-store get --job a a && cmp a ../round-3",
        );
        assert_eq!(listing(&hosts, host, "back", "%T@"), folder);
    }
    put(&hosts, 4, "4");
    hosts.exits(4, BACKUP, 0, "job a: rounds 4, 3; copied 300");
    put(&hosts, 5, "5 6");
    hosts.exits(5, BACKUP, 0, "job a: rounds 6, 5;");

    hosts.ok(5, "mkdir plain && cat ../backup/jobs/best/5-*.tar* | tar x -C plain");
    assert_eq!(listing(&hosts, 5, "plain", ""), listing(&hosts, 5, "back", ""));
}

#[test]
fn a_put_of_its_folder_continues_a_job_whose_stores_were_wiped() {
    let mut hosts = Hosts::single();
    let train = |dir| {
        format!(
            "checkpoint-store run --job a --dir {dir} -- sh -c 'echo >> {dir}/steps; checkpoint-store put {dir}'"
        )
    };
    hosts.ok(1, &format!("{} && {BACKUP}", train("ckpt")));

    hosts.daemons.clear();
    hosts.ok(1, "rm -r store serve.log");
    hosts.start(1, "");
    hosts.logs(1, "ready for jobs");

    hosts.ok(1, &format!("checkpoint-store put --job a ckpt && {}", train("other")));
    hosts.ok(1, &format!("checkpoint-store resume --job a && {}", train("ckpt")));
    hosts.exits(1, BACKUP, 0, "job a: rounds 3, 2;");
}

#[test]
fn a_job_stays_the_same_through_backups_losses_and_restores() {
    let mut hosts = Hosts::single();
    let script = "echo $CHECKPOINT_STORE_LEASE >> tokens
        for step in 1 2 3; do echo step >> ckpt/steps; checkpoint-store put ckpt; done";
    let train = format!(
        "checkpoint-store run --job a --dir ckpt -- sh -c '{script}' && checkpoint-store resume --job a"
    );

    for (round, keeps_cluster_file) in [(3, true), (6, false), (9, true)] {
        hosts.ok(1, &train);
        assert_eq!(hosts.read(1, "ckpt/steps").lines().count(), round);
        hosts.exits(1, BACKUP, 0, &format!("job a: rounds {round}, "));

        // The backup knows neither these rounds nor their token, and must not undo them.
        hosts.ok(1, &train);
        hosts.exits(1, RESTORE, 0, "nothing restored");

        hosts.daemons.clear();
        hosts.ok(1, "rm -r store serve.log");
        if keeps_cluster_file {
            hosts.start(1, "");
            hosts.logs(1, "ready for jobs");
        } else {
            hosts.ok(1, "rm cluster.toml node-1.key");
            hosts.start_alone(1);
        }
        hosts.exits(1, RESTORE, 0, &format!("restored rounds {round}, "));
        hosts.exits(1, BACKUP, 0, "copied 0 ");
    }

    let tokens: Vec<u64> = hosts.read(1, "tokens").lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens.len() == 6 && tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[test]
fn a_backup_needs_nothing_that_fat_or_a_windows_share_lacks() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    hosts.ok(1, ORDINARY_FOLDER);
    hosts.ok(1, "cd ckpt; for name in Model model 'loss:0.3?' end. nul ü; do echo $name > $name; done");
    let jobs = ["run", "Run", "run.", "run_", "aux", "com1.x"];
    for job in jobs {
        hosts.ok(1, &format!("echo {job} > ckpt/job; checkpoint-store put --job {job} ckpt"));
    }
    hosts.ok(1, BACKUP);

    let unusual = "-type l -o -type f -links +1 -o -name '*[!a-z0-9@._-]*' -o -name '*.' -o -name aux -o -name 'com1.*'";
    assert_eq!(hosts.ok(1, &format!("LC_ALL=C find ../backup {unusual}")), "");
    hosts.ok(2, RESTORE);
    assert_eq!(jobs.map(|job| shown(&hosts, 2, job)), jobs.map(|job| shown(&hosts, 1, job)));
}

#[test]
fn a_manifest_that_an_editor_has_saved_is_read_or_refused_with_the_cause() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    put(&hosts, 1, "1");
    hosts.ok(1, BACKUP);
    hosts.ok(1, "cp ../backup/backup.json clean");

    hosts.ok(1, "iconv -t UTF-16 clean > ../backup/backup.json");
    hosts.exits(2, RESTORE, 2, "line 1 is not UTF-8 text");
    hosts.ok(1, r"{ printf '\357\273\277'; cat clean; } > ../backup/backup.json");
    hosts.exits(2, RESTORE, 0, "job a: restored round 1");
}

#[test]
#[ignore = "needs user namespaces"]
fn a_full_disk_fails_the_backup_and_keeps_the_earlier_one() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    put(&hosts, 1, "1 2");
    let script = "set -e; mkdir disk; mount -t tmpfs -o size=1m none disk; checkpoint-store backup disk
        head -c 900000 /dev/urandom > large; checkpoint-store put --job a large; checkpoint-store put --job b ../round-1
        checkpoint-store backup disk || cp -r disk ../backup";
    hosts.exits(1, &format!("unshare --map-root-user --mount sh -c '{script}'"), 0, "No space left");
    hosts.exits(2, RESTORE, 0, "job a: restored rounds 2, 1\njob b: restored round 1");
}

#[test]
fn a_backup_is_not_harmed_by_an_empty_or_restarted_cluster_and_harms_no_other_folder() {
    let mut hosts = Hosts::single();
    put(&hosts, 1, "7 8");
    hosts.ok(1, "mkdir mine; echo 1 > mine/notes");
    hosts.exits(1, "checkpoint-store backup mine", 2, "mine is not empty");
    hosts.exits(1, "checkpoint-store restore mine", 2, "mine has no backup.json");
    assert_eq!(hosts.ok(1, "ls -A mine"), "notes\n");
    hosts.ok(1, BACKUP);
    let before = listing(&hosts, 1, "../backup", "");
    hosts.ok(1, "checkpoint-store rollback --job a 7");
    hosts.exits(1, BACKUP, 1, "round 7 cannot replace the backup's rounds 8, 7");

    hosts.start_alone(2);
    hosts.exits(2, BACKUP, 0, "job a: no longer exists; keeping rounds 8, 7");
    for round in ["1", "9"] {
        put(&hosts, 2, round);
        hosts.exits(2, BACKUP, 1, "--forget a");
    }
    hosts.exits(2, RESTORE, 2, "the cluster has a different job a, with rounds 9, 1");
    assert_eq!(listing(&hosts, 1, "../backup", ""), before);
    hosts.exits(2, &format!("{BACKUP} --forget a"), 0, "job a: rounds 9, 1;");
    hosts.ok(2, &format!("checkpoint-store rm --job a && {BACKUP} --forget a"));
    assert_eq!(hosts.ok(2, "ls ../backup/jobs"), "");
}

#[test]
fn a_job_that_was_deleted_and_has_started_anew_never_replaces_its_backup() {
    let hosts = Hosts::single();
    for rounds in ["1 2", "3 4 5"] {
        put(&hosts, 1, rounds);
        hosts.ok(1, BACKUP);
    }
    hosts.ok(1, "checkpoint-store rm --job a");
    put(&hosts, 1, "1 9");
    hosts.exits(1, BACKUP, 1, "cannot replace the backup's rounds 5, 4");
}

#[test]
fn a_preempted_job_needs_no_resume_after_a_restore() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    let script = "date > ckpt/model; checkpoint-store put ckpt";
    let run = "checkpoint-store run --job a --dir ckpt --explicit-finish --max-failures 1";
    hosts.exits(1, &format!("{run} -- sh -c '{script}'"), 1, "not finished");
    hosts.ok(1, BACKUP);
    hosts.ok(2, RESTORE);
    assert_eq!([1, 2].map(|host| state(&hosts, host, "a")), ["stopped", "waiting"]);
}

#[test]
fn a_killed_backup_stays_usable_and_an_interrupted_restore_continues() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    put(&hosts, 1, "1 2");
    hosts.ok(1, BACKUP);
    put(&hosts, 1, "3");
    // A backup that is killed keeps a round that does not fit in its batch.
    hosts.ok(1, "head -c 16000000 /dev/zero > large && checkpoint-store put --job a large");
    let mut backup = Intercepted::start(&hosts, 1, BACKUP);
    let _half_sent = backup.until("/checkpoints/3?")(100_000);
    wait_for("the download", || hosts.succeeds(1, "ls ../backup/.checkpoint-*/checkpoint").then_some(()));
    for second in [BACKUP, RESTORE] {
        hosts.exits(1, second, 1, "another backup or restore is using");
    }
    backup.process.signal(Signal::KILL);
    backup.process.wait();

    let restore = Intercepted::start(&hosts, 2, RESTORE);
    let unsent = restore.until("PUT /v1/jobs/a/checkpoints/2?");
    drop((restore, unsent));
    assert_eq!(state(&hosts, 2, "a"), "stopped");
    hosts.exits(2, RESTORE, 0, "job a: restored rounds 2, 1");
    assert_eq!(state(&hosts, 2, "a"), "waiting");
    hosts.exits(2, RESTORE, 0, "job a: nothing restored");
    hosts.ok(2, "checkpoint-store get --job a got && cmp got ../round-2");

    hosts.exits(1, BACKUP, 0, "job a: rounds 4, 3; copied 300");
    assert_eq!(hosts.ok(1, "cd ../backup; find . -type f | wc -l"), "8\n");
}

#[test]
fn a_killed_backup_loses_at_most_one_batch_of_a_job_with_many_small_rounds() {
    let hosts = Hosts::single();
    let put = |round| {
        format!("echo {round} > model && truncate -s 9000000 model && checkpoint-store put --job a model")
    };
    hosts.ok(
        1,
        &format!("{} && checkpoint-store retain --job a --last 3 && {} && {}", put(1), put(2), put(3)),
    );

    let mut backup = Intercepted::start(&hosts, 1, BACKUP);
    let _unsent = backup.until("/checkpoints/1?");
    backup.process.signal(Signal::KILL);
    backup.process.wait();

    // Two rounds were copied, and only one of them fits in a batch.
    hosts.exits(1, BACKUP, 0, "job a: rounds 3, 2, 1; copied 18.00 MB");
}

#[test]
fn rounds_that_are_dropped_or_replaced_during_a_backup_are_left_out() {
    let hosts = Hosts::single();
    put(&hosts, 1, "1 2");
    let mut backup = Intercepted::start(&hosts, 1, BACKUP);
    let request = backup.until("/checkpoints/2?");
    put(&hosts, 1, "3 4");
    request(u64::MAX);
    let request = backup.until("/checkpoints/4?");
    hosts.ok(1, "checkpoint-store rollback --job a 3");
    put(&hosts, 1, "4");
    request(u64::MAX);
    let request = backup.until("/checkpoints/3?");
    put(&hosts, 1, "5");
    request(u64::MAX);
    assert!(backup.process.wait().success());
    assert!(hosts.read(1, "intercepted.log").starts_with("job a: round 4;"));
    hosts.ok(1, "cmp ../round-4 ../backup/jobs/a/4-*.data");
}

#[test]
fn damage_in_a_backup_is_found_before_anything_is_restored_and_is_repaired() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    put(&hosts, 1, "1 2");
    hosts.ok(1, BACKUP);
    let rot = "f=$(ls ../backup/jobs/a/2-*.data); dd if=../round-1 of=$f conv=notrunc";
    hosts.ok(1, &format!("{rot}; touch -r ../round-1 $f"));
    hosts.exits(2, RESTORE, 2, "round 2 of job a is damaged");
    hosts.exits(2, "checkpoint-store ls", 0, "no checkpoints");
    hosts.exits(2, &format!("{RESTORE} --skip-damaged"), 0, "job a: restored round 1\n");
    hosts.exits(1, BACKUP, 0, "copied 300");
    hosts.ok(1, "truncate -s 1 ../backup/jobs/a/1-*.data");
    hosts.exits(1, BACKUP, 0, "copied 300");
    hosts.ok(2, &format!("{RESTORE} && checkpoint-store get --job a got && cmp got ../round-2"));

    hosts.ok(1, &format!("checkpoint-store rm --job a; {rot}"));
    hosts.exits(1, BACKUP, 1, "job a: round 2 is damaged");
}

#[test]
fn a_job_without_an_intact_round_fails_a_restore_after_the_others_are_back() {
    let hosts = Hosts::single();
    put(&hosts, 1, "1");
    hosts.ok(1, &format!("checkpoint-store put --job b ../round-1 && {BACKUP}"));
    hosts.ok(1, "checkpoint-store rm --job a && checkpoint-store rm --job b && rm ../backup/jobs/a/*.data");

    hosts.exits(1, &format!("{RESTORE} --skip-damaged"), 1, "has no intact round of them: a");
    hosts.ok(1, "checkpoint-store get --job b got && cmp got ../round-1");
}

#[test]
fn a_lost_round_fails_the_backup_but_displaces_no_intact_one() {
    let mut hosts = Hosts::single();
    put(&hosts, 1, "1 2");
    hosts.ok(1, &format!("checkpoint-store pin --job a 1 && {BACKUP}"));
    put(&hosts, 1, "3 4");
    hosts.stop(1);
    let path = hosts.dir(1).join("store/node-1.chunks");
    let mut chunks = std::fs::read(&path).unwrap();
    for round in ["../round-3", "../round-4"] {
        let start = &std::fs::read(hosts.dir(1).join(round)).unwrap()[..32];
        let at = chunks.windows(start.len()).position(|bytes| bytes == start).unwrap();
        chunks[at] ^= 1;
    }
    std::fs::write(path, chunks).unwrap();
    hosts.exits(
        1,
        "checkpoint-store backup ../rescued --store store",
        1,
        "cannot copy round 4: this store has no",
    );
    hosts.ok(1, "cmp ../round-1 ../rescued/jobs/a/1-*.data");
    hosts.start(1, "");
    wait_for("the daemon", || hosts.succeeds(1, "checkpoint-store ls").then_some(()));
    let output = hosts.exits(1, BACKUP, 1, "cannot copy round 4");
    assert!(output.contains("job a: rounds 2, 1;"), "{output}");

    hosts.exits(1, RESTORE, 2, "no running host has round 4 of job a intact");
    hosts.exits(1, &format!("checkpoint-store rm --job a --force && {RESTORE}"), 0, "restored rounds 2, 1");

    hosts.ok(1, "checkpoint-store unpin --job a 1");
    put(&hosts, 1, "3");
    hosts.exits(1, RESTORE, 0, "the pinned round 1 of job a is only in the backup");
}

#[test]
fn a_cluster_without_checkpoints_writes_no_backup() {
    let hosts = Hosts::single();
    hosts.exits(1, BACKUP, 1, "no checkpoint is stored");
    assert!(!hosts.dir(1).join("../backup").exists());
}

#[test]
fn a_backup_names_the_saves_that_are_not_replicated_yet() {
    let hosts = Hosts::single();
    // A single host has no lag, so the test adds one to the daemon's answer.
    let back_up_while_lagging = |job: &str| {
        let mut jobs: Vec<Value> =
            serde_json::from_str(&hosts.ok(1, "checkpoint-store jobs --json")).unwrap();
        let lagging = jobs.iter_mut().find(|status| status["job"] == job).unwrap();
        lagging["lag"] = json!({ "saved_round": 8, "age_s": 20 });
        let body = json!(jobs).to_string();

        let mut backup = Intercepted::start(&hosts, 1, BACKUP);
        let mut client = backup.until("/v1/status/jobs")(0);
        write!(client, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        backup.serve_all();

        let code = backup.process.wait().code();
        let output = hosts.read(1, "intercepted.log");
        assert!(output.contains(&format!("job {job}: round 8 is saved, but not replicated yet")), "{output}");
        code
    };

    hosts.exits(1, "checkpoint-store run --job new --dir ckpt --max-failures 1 -- false", 1, "");
    assert_eq!(back_up_while_lagging("new"), Some(1));

    put(&hosts, 1, "1");
    hosts.ok(1, BACKUP);
    assert_eq!([back_up_while_lagging("a"), back_up_while_lagging("new")], [Some(0), Some(1)]);
}

/// Stores a small checkpoint for each of the jobs `j1` to `jN`.
pub(crate) fn put_jobs(hosts: &Hosts, count: usize) {
    let put = "echo $n > small; checkpoint-store put --job j$n --round 1 small";
    hosts.ok(1, &format!("set -e; for n in $(seq {count}); do {put}; done"));
}

#[test]
fn the_answers_to_a_backup_grow_linearly_with_the_number_of_jobs() {
    let hosts = Hosts::single();
    let responses = |command: &str| {
        let mut command = Intercepted::start(&hosts, 1, command);
        let responses = command.serve_all();
        assert!(command.process.wait().success());
        responses
    };

    let [few_bytes, many_bytes] = [3, 12].map(|jobs| {
        put_jobs(&hosts, jobs);
        let backup = format!("checkpoint-store backup backup-{jobs}");
        assert_eq!(responses(&backup).len(), 2 + jobs, "two lists, and one download for each job");
        let unchanged = responses(&backup);
        assert_eq!(unchanged.len(), 2);
        unchanged.iter().sum::<u64>()
    });
    assert!(many_bytes <= 4 * few_bytes, "{few_bytes} and {many_bytes} bytes");
}

#[test]
fn a_job_behind_a_large_one_is_listed_again_when_it_is_its_turn() {
    let hosts = Hosts::single();
    hosts.ok(1, "head -c 16000000 /dev/zero > large && checkpoint-store put --job 0 large");
    put(&hosts, 1, "1");

    let mut backup = Intercepted::start(&hosts, 1, BACKUP);
    let request = backup.until("/jobs/0/checkpoints/1?");
    put(&hosts, 1, "2");
    request(u64::MAX);
    backup.serve_all();
    assert!(hosts.read(1, "intercepted.log").contains("job a: rounds 2, 1;"));
}

#[test]
fn a_backup_deletes_only_its_own_files() {
    let hosts = Hosts::single();
    put(&hosts, 1, "1");
    hosts.ok(1, "mkdir -p volume/.checkpoint-aside/1 && date > volume/.checkpoint-aside/1/model");
    hosts.exits(1, "checkpoint-store backup volume", 2, "volume is not empty");

    let own = "jobs/a/.checkpoint-writeAb12Cd .checkpoint-Ab12Cd/checkpoint.001 $round.data.001";
    let foreign =
        ".checkpoint-notes .checkpoint-backup/model jobs/a/.checkpoint-notes $round.data.gpg $round.d/model";
    let create = format!("for file in {own} {foreign}; do mkdir -p $(dirname $file); date > $file; done");
    hosts.ok(1, &format!("{BACKUP} && cd ../backup && round=$(ls jobs/a/1-*.data | cut -d . -f 1) && {create} && echo $round > ../name"));
    put(&hosts, 1, "2 3");

    let check = format!("ls {foreign}; for file in {own} $round.data; do test ! -e $file; done");
    hosts.ok(1, &format!("set -e; {BACKUP}; cd ../backup; round=$(cat ../name); {check}"));
}

#[test]
fn get_does_not_replace_a_file_that_appears_during_the_download() {
    let hosts = Hosts::single();
    put(&hosts, 1, "1");
    let mut get = Intercepted::start(&hosts, 1, "checkpoint-store get --job a model");
    let request = get.until("/checkpoints/latest?");
    hosts.ok(1, "echo mine > model");

    // The command's further requests are refused.
    drop(get.listener);
    request(u64::MAX);
    assert_eq!((get.process.wait().code(), hosts.read(1, "model")), (Some(1), "mine\n".into()));
}

#[test]
fn a_host_without_a_leader_writes_no_backup() {
    let mut hosts = Hosts::running("");
    put(&hosts, 1, "1");
    hosts.daemons.retain(|host, _| *host == 1);
    hosts.exits(1, BACKUP, 3, "a backup needs a leader");
    assert!(!hosts.dir(1).join("../backup").exists());
}

#[test]
fn intact_rounds_are_restored_in_whatever_order_an_upload_has_copied_the_files() {
    let mut hosts = Hosts::single();
    hosts.start_alone(2);
    let back_up_as = |name: &str, options: &str| {
        hosts.ok(1, &format!("{BACKUP} {options} && cp -r ../backup ../{name}"));
    };
    put(&hosts, 1, "1 2");
    back_up_as("old", "");
    put(&hosts, 1, "3 4");
    back_up_as("new", "");
    hosts.ok(1, "checkpoint-store rollback --job a 3");
    back_up_as("rolled-back", "--forget a");
    hosts.ok(1, "checkpoint-store rm --job a");
    back_up_as("forgotten", "--forget a");
    put(&hosts, 1, "9");
    back_up_as("anew", "");

    for (base, upload, newest) in [
        ("old", "cp ../new/backup.json .", Some(2)),
        ("old", "cp -r ../new/* .; rm jobs/a/[34]-*.data", Some(2)),
        ("old", "cp -r ../new/* .; truncate -s 9 jobs/a/4-*", Some(3)),
        ("old", "rm -r jobs; cp -r ../new/jobs .", Some(4)),
        ("old", "rm backup.json", Some(2)),
        ("old", "truncate -s 9 backup.json", Some(2)),
        ("new", "cp ../rolled-back/backup.json .", Some(3)),
        ("new", "cp ../forgotten/backup.json .", None),
        ("new", "cp ../anew/backup.json .", None),
    ] {
        hosts.ok(
            2,
            &format!("set -e; rm -rf got ../bucket; cp -r ../{base} ../bucket; cd ../bucket; {upload}"),
        );
        let restore = format!("checkpoint-store restore ../bucket --skip-damaged # after {upload}");
        let Some(newest) = newest else {
            hosts.exits(2, &restore, 2, "no intact checkpoints");
            continue;
        };

        hosts.ok(2, &restore);
        hosts.ok(2, &format!("checkpoint-store get --job a got && cmp got ../round-{newest}"));
        hosts.ok(2, "checkpoint-store rm --job a");
    }
}

/// Returns the runbook's scripts that update a bucket and restore from it. The bucket is the folder `../bucket`.
fn bucket_recipes() -> [String; 2] {
    let (_, section) = RUNBOOK.split_once("### Keep a backup in a bucket").unwrap();
    let mut blocks = section.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let remote = "set -e; export RCLONE_CONFIG_REMOTE_TYPE=alias RCLONE_CONFIG_REMOTE_REMOTE=$PWD/..";
    [(); 2].map(|()| format!("{remote}\n{}", blocks.next().unwrap()))
}

#[test]
#[ignore = "needs rclone"]
fn the_recipe_for_a_bucket_takes_nothing_from_it_on_a_new_cluster() {
    let [upload, download] = bucket_recipes();
    let mut hosts = Hosts::single();
    put(&hosts, 1, "1 2");
    hosts.ok(1, &upload);

    hosts.start_alone(2);
    for change in [
        "mkdir backup",
        "rm -r backup; checkpoint-store put --job other ../round-1",
        "rm -r backup; checkpoint-store put --job a ../round-1; checkpoint-store backup backup",
    ] {
        hosts.ok(2, change);
        hosts.run(2, &upload);
        hosts.ok(2, "cmp ../round-2 ../bucket/backup/jobs/a/2-*.data");
    }

    hosts.start_alone(3);
    hosts.exits(3, &download, 0, "job a: restored rounds 2, 1\njob other: restored round 1");
}

#[test]
#[ignore = "needs rclone"]
fn the_recipe_for_a_bucket_survives_an_interrupted_upload() {
    let [upload, download] = bucket_recipes();
    let mut hosts = Hosts::single();
    put(&hosts, 1, "1 2");
    hosts.ok(1, &upload);

    // At this rate for each file, the small ones arrive minutes before the large ones.
    hosts.ok(
        1,
        "for n in 3 4; do head -c 9000000 /dev/urandom > large; checkpoint-store put --job a large; done",
    );
    let script = upload.replace("rclone sync", "exec rclone sync --bwlimit-file 20k");
    let uploading = hosts.spawn(1, &format!("sh -c '{script}'"), "run.log");
    let has_manifest = || hosts.succeeds(1, "grep -q 9000000 ../bucket/backup/backup.json");
    wait_for("the new manifest", || has_manifest().then_some(()));
    drop(uploading);

    hosts.start_alone(2);
    let output = hosts.exits(2, &download, 0, "job a: restored rounds 2, 1");
    assert!(output.contains("skipping round 4"), "{output}");
    hosts.ok(2, "checkpoint-store get --job a got && cmp got ../round-2");

    hosts.ok(1, &format!("{upload} diff -r backup ../bucket/backup"));
    hosts.start_alone(3);
    hosts.exits(3, &download, 0, "job a: restored rounds 4, 3");
}
