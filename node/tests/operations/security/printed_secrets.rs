//! The file into which a command prints a secret.

use super::{Secure, done};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;

#[test]
fn only_a_secret_closes_its_file_to_other_accounts() {
    let secure = Secure::start("printed-secrets", 1);
    let path = secure.cluster.dir.join("printed");

    for (line, mode) in [
        ("user add ann --token", 0o600),
        ("user add bob --access-key", 0o600),
        ("user passwd ann --access-key", 0o600),
        ("user passwd bob --token --json", 0o600),
        ("user add eve --no-password", 0o664),
        ("user list", 0o664),
    ] {
        let file = File::create(&path).unwrap();
        file.set_permissions(Permissions::from_mode(0o664)).unwrap();

        done(secure.narad(line).args(["--as-node", "n1"]).stdout(file));

        let printed = fs::metadata(&path).unwrap();
        assert!(printed.len() > 0, "{line}");
        assert_eq!(printed.permissions().mode() & 0o777, mode, "{line}");
    }
}

#[test]
fn a_secret_that_cannot_be_printed_is_reported_as_lost() {
    let secure = Secure::start("lost-secret", 1);
    let full = File::options().write(true).open("/dev/full").unwrap();

    let mut command = secure.narad("user add ann --token");
    let failed = command.args(["--as-node", "n1"]).stdout(full).output();

    let told = crate::text(&failed.unwrap());
    crate::says(&told, &["ann has a new secret now", "user passwd ann"]);
}
