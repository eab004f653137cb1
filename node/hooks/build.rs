//! The build script of every package that is linked with the hooks.

mod link;

fn main() {
    // Without a line of this kind Cargo runs the script after every change of the package.
    println!("cargo:rerun-if-changed=Cargo.toml");
    link::replace_functions("rustc-link-arg");
    if env!("CARGO_PKG_NAME") == "narad" {
        link::wrap_in_programs();
    }
}
