//! The Debian package's maintainer scripts, on a tree of their own. `scripts/package-test.sh`
//! installs the package.

use crate::support::no_nodes;
use std::process::Command;

#[test]
fn a_purge_deletes_only_inside_the_tree_that_dpkg_works_on_as_root() {
    narad_launch::skip_without!(Root);
    let cluster = no_nodes("package-root");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/package/debian/postrm");
    // A script that ignores the tree must not reach this machine's records.
    let trial = r#"set -e
        mount -t tmpfs none /var/lib
        mkdir -p /var/lib/narad plain/var/lib/narad linked/var
        ln -s /var/lib linked/var/lib
        for tree in plain linked; do DPKG_ROOT="$PWD/$tree" sh "$0" purge; done
        test -d /var/lib/narad
        test ! -e plain/var/lib/narad
        sh "$0" purge
        test ! -e /var/lib/narad"#;
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", trial, script])
        .current_dir(&cluster.dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", crate::text(&output));
}
