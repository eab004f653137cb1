//! The build script of every package that is linked with the hooks.

mod link;

fn main() {
    // Without a line of this kind Cargo runs the script after every change of the package.
    println!("cargo:rerun-if-changed=Cargo.toml");

    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system != "linux") {
        println!(
            "cargo::error=a Narad node needs Linux: build and run it in a Linux virtual machine. \
             The clients for Python, Node.js and Rust do not"
        );
        return;
    }

    link::replace_functions("rustc-link-arg");
    if env!("CARGO_PKG_NAME") == "narad" {
        link::wrap_in_programs();
    }
}
