// `example HOST:PORT SERVICE_CONFIG` stores a value, reads it and prints it.

#include <grpcpp/grpcpp.h>

#include <chrono>
#include <fstream>
#include <iostream>
#include <sstream>

#include "cacheservice/v1/cache.grpc.pb.h"

namespace v1 = cacheservice::v1;

std::shared_ptr<grpc::Channel> Connect(const std::string& host_and_port, const std::string& service_config) {
  grpc::ChannelArguments arguments;
  arguments.SetServiceConfigJSON(service_config);
  arguments.SetInt("grpc.service_config_disable_resolution", 1);
  arguments.SetInt("grpc.keepalive_time_ms", 10000);
  arguments.SetInt("grpc.keepalive_timeout_ms", 5000);
  arguments.SetInt("grpc.http2.ping_timeout_ms", 5000);
  arguments.SetMaxReceiveMessageSize(32 << 20);
  return grpc::CreateCustomChannel("dns:///" + host_and_port, grpc::InsecureChannelCredentials(), arguments);
}

std::unique_ptr<grpc::ClientContext> WithDeadline() {
  auto context = std::make_unique<grpc::ClientContext>();
  context->set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(10));
  return context;
}

int main(int argc, char** argv) {
  std::ostringstream service_config;
  if (argc != 3 || !(service_config << std::ifstream(argv[2]).rdbuf())) {
    std::cerr << "usage: example HOST:PORT SERVICE_CONFIG\n";
    return 2;
  }
  auto cache = v1::CacheService::NewStub(Connect(argv[1], service_config.str()));

  v1::SetRequest set;
  set.set_key("user:1");
  set.set_value("Ada");
  v1::SetResponse stored;
  grpc::Status status = cache->Set(WithDeadline().get(), set, &stored);

  v1::GetRequest get;
  get.set_key("user:1");
  v1::GetResponse found;
  if (status.ok()) status = cache->Get(WithDeadline().get(), get, &found);
  if (!status.ok()) {
    std::cerr << status.error_message() << "\n";
    return 1;
  }
  std::cout << found.value() << "\n";
}
