//! Records in the binary where libtorch is, because the loader ignores `LD_LIBRARY_PATH` once `setcap` has let the binary
//! capture packets.

use std::env;

/// Where scripts/pi/deploy.yml puts libtorch on a board.
const DEPLOYED_LIBRARIES: &str = "/usr/local/lib/harness";

fn main() {
    println!("cargo::rerun-if-env-changed=LIBTORCH");
    if env::var_os("CARGO_FEATURE_TORCH").is_none() {
        return;
    }

    if let Ok(libtorch) = env::var("LIBTORCH") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{libtorch}/lib");
    }
    println!("cargo::rustc-link-arg=-Wl,-rpath,{DEPLOYED_LIBRARIES}");
}
