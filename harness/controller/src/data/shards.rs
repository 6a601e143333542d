//! Splits CIFAR-10 into one archive per node, so that each host receives only the images of its own shard.
//!
//! Each archive has the official layout and contains all labels, because a node needs them to compute which
//! samples belong to its shard. The pixels of other nodes' samples are replaced by zeros, which compress
//! well. So a node reads the same samples from its archive as from the full dataset. The shards depend on the
//! seed, the partitioning scheme and the numbers of nodes and samples. The archive records these settings, so
//! that a node with other settings rejects it instead of training on zeros.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use files::write_whole;
use flate2::Compression;
use flate2::write::GzEncoder;
use schema::exit::Usage;
use schema::inventory::Host;
use workloads::federated::shard::{self, Pool, ShardId, ShardPlan};
use workloads::federated::{Examples, PIXELS, Partition, SHARD_FILE, Source, Split};

use crate::data::{BATCHES_DIR, FILE_RECORDS};

/// The batch files and the split that each belongs to.
const FILES: [(&str, Split); 6] = [
    ("data_batch_1.bin", Split::Train),
    ("data_batch_2.bin", Split::Train),
    ("data_batch_3.bin", Split::Train),
    ("data_batch_4.bin", Split::Train),
    ("data_batch_5.bin", Split::Train),
    ("test_batch.bin", Split::Test),
];

/// Writes one archive per node into `dir`, from the dataset at `from`, and returns their paths. Node i's
/// archive is named after the i-th of `hosts`, or else `node-N.tar.gz`. The output is deterministic.
///
/// # Errors
/// If the dataset is invalid or too small, or a file cannot be written.
pub fn write(from: &Path, cut: &ShardPlan, hosts: &[Host], dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let refuse = |error: &dyn std::fmt::Display| Usage(format!("--from {}: {error}", from.display()));
    let source = Source::open(from).map_err(|error| refuse(&error))?;
    if let Some(piece) = source.shard().map_err(|error| refuse(&error))? {
        return Err(refuse(&format!("it has the images of {piece} only; name the whole of CIFAR-10")).into());
    }

    let labels = [Split::Train, Split::Test].map(|split| source.labels(split));
    let [train, test] = labels;
    let train = train.map_err(|error| refuse(&error))?;
    let test = test.map_err(|error| refuse(&error))?;

    let nodes = usize::try_from(cut.nodes)?;
    let assign = |partition, pool, per_node| shard::assign(partition, pool, nodes, per_node, cut.seed);
    // Assign the samples to the nodes in the same way as a node does when it reads its shard.
    let own_train = assign(cut.partition, Pool::Labels(&train), cut.examples_per_node);
    let own_test = assign(Partition::Iid, Pool::Len(Split::Test.examples()), cut.test_examples_per_node);
    let own_train = own_train.map_err(|error| refuse(&error))?;
    let own_test = own_test.map_err(|error| refuse(&error))?;

    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut files = Vec::new();
    for (number, (own_train, own_test)) in (1..).zip(own_train.iter().zip(&own_test)) {
        let read = |split, indices: &[u32]| anyhow::Ok((indices.to_vec(), source.read(split, indices)?));
        let own = [read(Split::Train, own_train)?, read(Split::Test, own_test)?];
        let host = hosts.get(files.len());
        let name =
            host.map_or_else(|| format!("node-{number}.tar.gz"), |host| format!("{}.tar.gz", host.name));
        let piece = ShardId { place: number, cut: *cut };
        write_whole(dir, &name, &archive(piece, &[&train, &test], &own)?)?;
        files.push(dir.join(name));
    }
    Ok(files)
}

fn archive(piece: ShardId, labels: &[&[u8]; 2], own: &[(Vec<u32>, Examples); 2]) -> anyhow::Result<Vec<u8>> {
    let places = own.each_ref().map(|(indices, _)| {
        indices.iter().zip(0..).map(|(index, place)| (*index as usize, place)).collect::<BTreeMap<_, _>>()
    });
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    append(&mut archive, SHARD_FILE, &serde_json::to_vec(&piece)?)?;
    for (at, (name, split)) in FILES.into_iter().enumerate() {
        let half = usize::from(split == Split::Test);
        let first = if half == 1 { 0 } else { at * FILE_RECORDS };
        let mut bytes = Vec::with_capacity(FILE_RECORDS * (1 + PIXELS));
        for (index, label) in labels[half].iter().enumerate().skip(first).take(FILE_RECORDS) {
            bytes.push(*label);
            match places[half].get(&index) {
                Some(place) => bytes.extend_from_slice(&own[half].1.pixels()[place * PIXELS..][..PIXELS]),
                None => bytes.resize(bytes.len() + PIXELS, 0),
            }
        }
        append(&mut archive, name, &bytes)?;
    }
    let mut written = archive.into_inner()?.finish()?;
    written.flush()?;
    Ok(written)
}

fn append(archive: &mut tar::Builder<impl Write>, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_cksum();
    Ok(archive.append_data(&mut header, Path::new(BATCHES_DIR).join(name), bytes)?)
}
