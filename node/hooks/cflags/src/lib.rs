//! Has glommio 0.9 compile its copy of liburing with the declarations that its `configure` saw.
//!
//! liburing's `configure` looks for `struct open_how` in `fcntl.h`, under `_GNU_SOURCE`, and
//! declares the struct itself if it is not there. glibc 2.43 has it there. But glommio compiles
//! with neither that header nor that flag, so the build fails.
//!
//! A manifest cannot set a variable for a dependency's build script, and `cargo install --git`
//! reads no `.cargo/config.toml`. But a manifest can patch a crate that the script links. The
//! script uses `cc`, and `cc` takes one type from `shlex`. So this crate takes the place of
//! `shlex`, passes that type on, and adds the flags to `CFLAGS` before the script's `main`.
//!
//! Invariants: no other package's build changes; the user's own `CFLAGS` stay; no program of ours
//! links this crate.

use std::env;
use std::ffi::OsString;

pub use published_shlex::Shlex;

/// The `CFLAGS` for a package's build script, if they must differ from those given.
fn flags_for(package: Option<OsString>, given: Option<OsString>) -> Option<OsString> {
    (package? == "glommio").then(|| {
        let mut flags = given.unwrap_or_default();
        flags.push(" -D_GNU_SOURCE -include fcntl.h");
        flags
    })
}

#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
extern "C" fn set_flags() {
    if let Some(flags) = flags_for(env::var_os("CARGO_PKG_NAME"), env::var_os("CFLAGS")) {
        // SAFETY: before `main` the process has one thread.
        unsafe { env::set_var("CFLAGS", flags) };
    }
}

// SAFETY: the loader calls the functions of this section before `main`, and this one needs only the
// environment.
#[cfg(target_os = "linux")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = set_flags;

#[cfg(test)]
mod tests {
    use super::flags_for;

    #[test]
    fn only_glommio_gets_the_flags_and_keeps_those_of_the_user() {
        let flags = |package: &str| flags_for(Some(package.into()), Some("-O1".into()));
        assert_eq!(
            flags("glommio"),
            Some("-O1 -D_GNU_SOURCE -include fcntl.h".into())
        );
        assert_eq!(flags("ring"), None);
        assert_eq!(flags_for(None, None), None);
    }
}
