// `example HOST:PORT SERVICE_CONFIG` reads a value twice, and loads it once.

#include <grpcpp/grpcpp.h>

#include <chrono>
#include <fstream>
#include <functional>
#include <iostream>
#include <optional>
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

// Do not end a lease with ClientContext::FromServerContext: others wait for it even if the caller has gone.
std::unique_ptr<grpc::ClientContext> WithDeadline() {
  auto context = std::make_unique<grpc::ClientContext>();
  context->set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(15));
  return context;
}

// Let your loader return UNAVAILABLE for a timeout or a lost connection, and NOT_FOUND and the like for a refusal.
v1::ErrorKind KindOf(const grpc::Status& status) {
  switch (status.error_code()) {
    case grpc::UNAVAILABLE:
    case grpc::DEADLINE_EXCEEDED:
    case grpc::RESOURCE_EXHAUSTED:
      return v1::ERROR_KIND_OUTAGE;
    case grpc::ABORTED:  // An outage if the cache has refused a nested load, unless it names another kind.
      if (status.error_details().find("error_kind") != std::string::npos) return v1::ERROR_KIND_OTHER;
      return status.error_details().find("cacheservice") != std::string::npos ? v1::ERROR_KIND_OUTAGE
                                                                              : v1::ERROR_KIND_OTHER;
    case grpc::UNKNOWN:
    case grpc::INTERNAL:
    case grpc::CANCELLED:
    case grpc::DATA_LOSS:
      return v1::ERROR_KIND_OTHER;
    default:
      return v1::ERROR_KIND_ANSWER;
  }
}

// Has no value if the row does not exist.
using Row = std::optional<std::string>;

template <typename Response>
Row RowOf(const Response& found) {
  return found.outcome() == v1::GET_OUTCOME_ABSENT ? Row() : Row(found.value());
}

grpc::Status Cached(v1::CacheService::Stub& cache, const std::string& key,
                    const std::function<grpc::Status(Row*)>& load, Row* row) {
  v1::GetOrLeaseRequest request;
  request.set_key(key);
  v1::GetOrLeaseResponse found;
  grpc::Status status = cache.GetOrLease(WithDeadline().get(), request, &found);
  if (!status.ok()) return status;
  if (found.lease_token().empty()) {
    *row = RowOf(found);
    return status;
  }

  Row loaded;
  status = load(&loaded);
  if (!status.ok()) {
    v1::ReleaseLeaseRequest release;
    release.set_key(key);
    release.set_lease_token(found.lease_token());
    release.set_error("the query failed");
    release.set_error_kind(KindOf(status));
    v1::ReleaseLeaseResponse released;
    (void)cache.ReleaseLease(WithDeadline().get(), release, &released);
    if (!released.has_fallback()) return status;
    *row = RowOf(released.fallback());
    return grpc::Status::OK;
  }
  v1::SetRequest set;
  set.set_key(key);
  set.set_lease_token(found.lease_token());
  set.set_value(loaded.value_or(""));
  set.set_absent(!loaded);
  set.set_ttl_seconds(300);
  v1::SetResponse stored;
  (void)cache.Set(WithDeadline().get(), set, &stored);  // The value is good even if it is not cached.
  *row = loaded;
  return status;
}

grpc::Status Query(Row* row) {
  std::cout << "querying the database\n";
  *row = "Ada";
  return grpc::Status::OK;
}

int main(int argc, char** argv) {
  std::ostringstream service_config;
  if (argc != 3 || !(service_config << std::ifstream(argv[2]).rdbuf())) {
    std::cerr << "usage: example HOST:PORT SERVICE_CONFIG\n";
    return 2;
  }
  auto cache = v1::CacheService::NewStub(Connect(argv[1], service_config.str()));
  for (int i = 0; i < 2; i++) {
    Row row;
    grpc::Status status = Cached(*cache, "user:1", Query, &row);
    if (!status.ok()) {
      std::cerr << status.error_message() << "\n";
      return 1;
    }
    std::cout << row.value_or("no such user") << "\n";
  }
}
