//! `harness describe`: writes a machine-readable description of a results folder.

use report::package;
use schema::exit::Exit;
use schema::files;

use super::print;
use crate::cli::DescribeArgs;

pub(super) fn run(args: &DescribeArgs) -> anyhow::Result<Exit> {
    let text = package::describe(&args.dir)?;
    files::write_whole(&args.dir, package::FILE, text.as_bytes())?;
    print(format!("description: {}\n", args.dir.join(package::FILE).display()).as_bytes())?;
    Ok(Exit::Success)
}
