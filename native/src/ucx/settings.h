// The settings of a worker, and the UCX configuration that follows from them.
#pragma once
#include <chrono>
#include <cstdlib>
#include <string>

#include "library.h"

namespace gradmesh {

struct Settings {
  /** The value of UCX_TLS. It overrides the environment, because a connectionless transport would let any host on the fabric reach UCX. */
  std::string transports;
  /** The value of UCX_SOCKADDR_TLS_PRIORITY, unless the environment sets it. */
  std::string priority;
  /** The address to listen on. */
  std::string bind;
  /** A link fails if it has outstanding work and makes no progress for this long. */
  std::chrono::milliseconds watchdog;
  /** The value of UCX_NET_DEVICES, unless the environment sets it. Each worker opens every one of them, which takes time. */
  std::string devices = "all";
};

inline ucs_status_t configure(ucp_config_t* config, const Settings& settings) {
  const auto prefer = [config](const char* name, const std::string& value) {
    // Older versions of UCX ignore settings that they do not know.
    if (std::getenv((std::string("UCX_") + name).c_str()) == nullptr) ucx.ucp_config_modify(config, name, value.c_str());
  };
  prefer("SOCKADDR_TLS_PRIORITY", settings.priority);
  prefer("NET_DEVICES", settings.devices);
  // Each endpoint is one rail. By default, UCX connects an endpoint over all ports of both sides, and before 1.16 writes over only one.
  prefer("CM_USE_ALL_DEVICES", "n");
  // UCX has no registration cache without its allocator hooks (see ucx.ts). By default it then registers the data of every put again or,
  // since 1.16, copies the data even though it is registered. If the ring's registration cannot be passed to UCX, copying is cheaper.
  prefer("ZCOPY_THRESH", ucx.takesRegistrations() ? "16k" : "inf");
  // Newer versions default to a strong fence, which waits for the peer and would block the thread that must detect the peer's failure. A
  // weak fence can let data arrive after its announcement, in which case the receiver checks again.
  ucx.ucp_config_modify(config, "FENCE_MODE", "weak");
  return ucx.ucp_config_modify(config, "TLS", settings.transports.c_str());
}

}  // namespace gradmesh
