//! Prints the value of a key: `client ADDRESS KEY`. The messages are written by hand, to keep the build short.

use tonic::{client::Grpc, codec::ProstCodec, transport::Endpoint, Request};

type Failure = Box<dyn std::error::Error>;

#[derive(prost::Message)]
struct GetRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(prost::Message)]
struct GetResponse {
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

async fn get(address: &str, key: &str) -> Result<GetResponse, Failure> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let mut node = Grpc::new(endpoint.connect().await?);
    node.ready().await?;
    let mut request = Request::new(GetRequest { key: key.into() });
    request.set_timeout(std::time::Duration::from_secs(60));
    let path = "/cacheservice.v1.CacheService/Get".parse()?;
    let response = node.unary(request, path, ProstCodec::default()).await?;
    Ok(response.into_inner())
}

fn main() -> Result<(), Failure> {
    let args: Vec<String> = std::env::args().collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let response = runtime.block_on(get(&args[1], &args[2]))?;
    print!("{}", String::from_utf8(response.value)?);
    Ok(())
}
