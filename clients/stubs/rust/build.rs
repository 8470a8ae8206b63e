fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=../../../proto");
    tonic_prost_build::configure()
        .build_server(false)
        .include_file("protos.rs")
        .compile_protos(&["cacheservice/v1/cache.proto"], &["../../../proto"])
}
