//! The checked-in `schema.cgr` says the same as the `.capnp` files beside it.
//!
//! Invariants: an interface cannot be edited without its generated code following. The
//! Rust code is compared, not the request's bytes, because versions of the `capnp` compiler lay
//! the request out differently. Needs the `capnp` binary, which `scripts/test.sh` installs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const FILES: [&str; 3] = ["common.capnp", "client.capnp", "peer.capnp"];

fn crate_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Rust modules by file name, as generated from one request.
fn generate(request: &[u8], out: &Path) -> BTreeMap<String, String> {
    std::fs::create_dir_all(out).expect("target directory is writable");
    capnpc::codegen::CodeGenerationCommand::new()
        .output_directory(out)
        .run(request)
        .expect("a CodeGeneratorRequest");
    FILES
        .iter()
        .map(|file| {
            let name = file.replace(".capnp", "_capnp.rs");
            let text = std::fs::read_to_string(out.join(&name)).expect("module was generated");
            (name, text)
        })
        .collect()
}

#[test]
fn checked_in_request_matches_the_interface_files() {
    narad_launch::skip_without!(Program("capnp"));
    let compiled = Command::new("capnp")
        .current_dir(crate_dir())
        .args(["compile", "-o-"])
        .args(FILES)
        .env("PWD", crate_dir())
        .stderr(Stdio::inherit())
        .output();
    let output = compiled.expect("the package capnproto is installed");
    assert!(output.status.success(), "capnp refuses the interface files");
    let compiled = output.stdout;
    let checked_in = std::fs::read(crate_dir().join("schema.cgr")).expect("schema.cgr is there");
    let tmp = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let ours = generate(&checked_in, &tmp.join("checked-in"));
    let theirs = generate(&compiled, &tmp.join("compiled"));
    for (name, text) in &ours {
        assert!(
            theirs[name] == *text,
            "{name} is stale: run the command in node/docs/CONTRIBUTING.md and check schema.cgr in"
        );
    }
}

#[test]
fn the_python_package_has_copies_of_the_interface_files() {
    for file in FILES {
        let copy = crate_dir().join("python/src/narad").join(file);
        let is_same =
            std::fs::read(&copy).unwrap() == std::fs::read(crate_dir().join(file)).unwrap();

        assert!(!copy.is_symlink(), "a clone on Windows has no links");
        assert!(
            is_same,
            "{file} is stale: run the commands in node/docs/CONTRIBUTING.md"
        );
    }
}

#[test]
fn error_codes_keep_their_numbers() {
    use narad_schema::common_capnp::ErrorCode as C;
    let stable = [
        (C::Ok, 0),
        (C::Invalid, 1),
        (C::UnknownTopic, 2),
        (C::UnknownPartition, 3),
        (C::TopicExists, 4),
        (C::TooLarge, 5),
        (C::Busy, 6),
        (C::DiskFull, 7),
        (C::NotOwner, 8),
        (C::Frozen, 9),
        (C::Closed, 10),
        (C::StaleLease, 11),
        (C::NotLeader, 12),
        (C::UnknownOutcome, 13),
        (C::Unavailable, 14),
        (C::Refused, 15),
        (C::Timeout, 16),
        (C::NotMember, 17),
        (C::Unsupported, 18),
        (C::Internal, 19),
        (C::Dead, 20),
        (C::ShuttingDown, 21),
        (C::Corrupt, 22),
    ];
    for (code, number) in stable {
        assert_eq!(u16::from(code), number, "{code:?}");
    }
}
