//! Notes the commit that is built, so that every report can name it; links the program with its own
//! versions of some functions of glommio's liburing (see `narad-hooks`).
//!
//! Invariants: a build outside a repository works; its reports say `unknown`.

use std::process::Command;

#[path = "../node/hooks/link.rs"]
mod link;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=../node/hooks/link.rs");
    link::replace_functions("rustc-link-arg-bins");
    link::wrap_in_programs();
    // Written at every commit and checkout.
    let log = "../.git/logs/HEAD";
    if std::path::Path::new(log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    let described = Command::new("git")
        .args(["rev-parse", "--short=12", "HEAD"])
        .output()
        .ok()
        .filter(|out| out.status.success())
        .and_then(|out| String::from_utf8(out.stdout).ok());
    let commit = described.as_deref().map_or("unknown", str::trim);
    println!("cargo:rustc-env=NARAD_COMMIT={commit}");
}
