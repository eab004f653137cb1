//! Links this package's tests and its example with the hooks.

#[path = "../node/hooks/link.rs"]
#[expect(dead_code, reason = "only the node counts its calls")]
mod link;

fn main() {
    println!("cargo:rerun-if-changed=../node/hooks/link.rs");
    link::replace_functions("rustc-link-arg");
}
