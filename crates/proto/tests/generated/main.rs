//! Checks that the checked-in generated code matches `proto/`. Run `make proto` to regenerate it.
#![allow(clippy::unwrap_used)]

mod json;

use std::fs;
use std::path::{Path, PathBuf};

const FILES: [&str; 2] = ["redlock/v1/lock.proto", "redlock/v1/operator.proto"];
const STUBS: &str = "redlock.v1.rs";
const JSON: &str = "redlock.v1.json.rs";
const DESCRIPTORS: &str = "redlock.descriptors";

fn generate(out_dir: &Path) {
    let proto_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let mut compiler = protox::Compiler::new([proto_dir]).unwrap();
    compiler.include_source_info(true).include_imports(true).open_files(FILES).unwrap();
    let stubs = tonic_prost_build::configure().bytes(".").out_dir(out_dir);
    let stubs = stubs.server_mod_attribute(".", "#[cfg(feature = \"server\")]");
    stubs.compile_fds(compiler.file_descriptor_set()).unwrap();
    fs::write(out_dir.join(JSON), json::generate(&compiler.descriptor_pool())).unwrap();
    fs::write(out_dir.join(DESCRIPTORS), compiler.encode_file_descriptor_set()).unwrap();
}

#[test]
fn generated_code_matches_proto_files() {
    let (checked_in, fresh) =
        (PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src"), tempfile::tempdir().unwrap());
    generate(fresh.path());
    for name in [STUBS, JSON, DESCRIPTORS] {
        let fresh = fs::read(fresh.path().join(name)).unwrap();
        if std::env::var_os("WRITE").is_some() {
            fs::write(checked_in.join(name), fresh).unwrap();
        } else {
            assert!(
                fs::read(checked_in.join(name)).unwrap() == fresh,
                "crates/proto/src/{name} does not match the files in proto/; run `make proto`"
            );
        }
    }
}
