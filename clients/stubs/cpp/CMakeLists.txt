cmake_minimum_required(VERSION 4.4)
project(example C CXX)
set(CMAKE_CXX_STANDARD 23)

# Debian's Protobuf has no package configuration, and newer versions need theirs for Abseil.
find_package(Protobuf CONFIG QUIET)
if(NOT Protobuf_FOUND)
  find_package(Protobuf REQUIRED)
endif()
find_package(gRPC CONFIG REQUIRED)

set(PROTO_DIR ${CMAKE_CURRENT_SOURCE_DIR}/../../../proto)
add_executable(example main.cc)
foreach(name cacheservice/v1/cache cacheservice/v1/collections google/rpc/status)
  add_custom_command(
    OUTPUT ${name}.pb.cc ${name}.grpc.pb.cc
    COMMAND protobuf::protoc -I ${PROTO_DIR} --cpp_out=. --grpc_out=.
            --plugin=protoc-gen-grpc=$<TARGET_FILE:gRPC::grpc_cpp_plugin> ${name}.proto
    DEPENDS ${PROTO_DIR}/${name}.proto)
  target_sources(example PRIVATE ${name}.pb.cc ${name}.grpc.pb.cc)
endforeach()
target_include_directories(example PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
target_link_libraries(example gRPC::grpc++ protobuf::libprotobuf)
