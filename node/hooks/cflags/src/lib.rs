//! Sets variables for the build scripts of two dependencies that compile C.
//!
//! glommio 0.9 must compile its copy of liburing with the declarations that its `configure` saw.
//! liburing's `configure` looks for `struct open_how` in `fcntl.h`, under `_GNU_SOURCE`, and
//! declares the struct itself if it is not there. glibc 2.43 has it there. But glommio compiles
//! with neither that header nor that flag, so the build fails.
//!
//! aws-lc-sys would seed its random numbers from the processor's jitter, which costs every process
//! that uses TLS tens of milliseconds. Without that it asks the kernel. It would also link a copy
//! of the library that it finds on the machine, in place of the one that `Cargo.lock` names.
//!
//! A manifest cannot set a variable for a dependency's build script, and `cargo install --git`
//! reads no `.cargo/config.toml`. But a manifest can patch a crate that the script links. The
//! script uses `cc`, and `cc` takes one type from `shlex`. So this crate takes the place of
//! `shlex`, passes that type on, and sets the variables before the script's `main`.
//!
//! Invariants: no other package's build changes; the user's own settings stay; no program of ours
//! links this crate.

use std::env;
use std::ffi::OsString;

pub use published_shlex::Shlex;

/// The variables to set for a package's build script. `given` looks up those of the user.
fn variables_for(
    package: &str,
    given: impl Fn(&str) -> Option<OsString>,
) -> Vec<(&'static str, OsString)> {
    match package {
        "glommio" => {
            let mut flags = given("CFLAGS").unwrap_or_default();
            flags.push(" -D_GNU_SOURCE -include fcntl.h");
            vec![("CFLAGS", flags)]
        }
        "aws-lc-sys" => {
            let defaults = [
                ("AWS_LC_SYS_NO_JITTER_ENTROPY", "1"),
                ("AWS_LC_SYS_USE_SYSTEM", "0"),
            ];
            let variable = |(name, default): (&'static str, &str)| {
                (name, given(name).unwrap_or_else(|| default.into()))
            };
            defaults.map(variable).into()
        }
        _ => Vec::new(),
    }
}

#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
extern "C" fn set_variables() {
    let package = env::var("CARGO_PKG_NAME").unwrap_or_default();
    for (name, value) in variables_for(&package, |name| env::var_os(name)) {
        // SAFETY: before `main` the process has one thread.
        unsafe { env::set_var(name, value) };
    }
}

// SAFETY: the loader calls the functions of this section before `main`, and this one needs only the
// environment.
#[cfg(target_os = "linux")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = set_variables;

#[cfg(test)]
mod tests {
    use super::variables_for;

    #[test]
    fn glommio_keeps_the_flags_of_the_user() {
        let variables = variables_for("glommio", |_| Some("-O1".into()));
        let flags = "-O1 -D_GNU_SOURCE -include fcntl.h";
        assert_eq!(variables, [("CFLAGS", flags.into())]);
    }

    #[test]
    fn aws_lc_gets_a_default_only_where_the_user_has_set_nothing() {
        let given = |name: &str| (name == "AWS_LC_SYS_USE_SYSTEM").then(|| "1".into());
        let expected = [
            ("AWS_LC_SYS_NO_JITTER_ENTROPY", "1".into()),
            ("AWS_LC_SYS_USE_SYSTEM", "1".into()),
        ];
        assert_eq!(variables_for("aws-lc-sys", given), expected);
    }

    #[test]
    fn other_packages_get_nothing() {
        assert_eq!(variables_for("libmimalloc-sys", |_| None), []);
    }
}
