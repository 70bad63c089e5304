// What a worker is told, and what it tells UCX in turn.
#pragma once
#include <chrono>
#include <cstdlib>
#include <string>

#include "library.h"

namespace gradmesh {

struct Settings {
  /** UCX_TLS, whatever the environment says: over a transport without connections anybody on the fabric reaches UCX. */
  std::string transports;
  /** UCX_SOCKADDR_TLS_PRIORITY, unless the environment has its own. */
  std::string priority;
  /** Address to listen on. */
  std::string bind;
  /** A link on which something is owed and nothing moves for so long has failed. */
  std::chrono::milliseconds watchdog;
};

inline ucs_status_t configure(ucp_config_t* config, const Settings& settings) {
  const auto prefer = [config](const char* name, const std::string& value) {
    // what an older UCX does not know it leaves aside
    if (std::getenv((std::string("UCX_") + name).c_str()) == nullptr) ucx.ucp_config_modify(config, name, value.c_str());
  };
  prefer("SOCKADDR_TLS_PRIORITY", settings.priority);
  // An endpoint is one rail. By itself UCX connects it over all ports of both sides, and before 1.16 writes by one of them.
  prefer("CM_USE_ALL_DEVICES", "n");
  // UCX has no cache of registrations without its hooks into the allocator (ucx.ts). Left to itself it then registers the bytes of every put anew, or,
  // from 1.16 on, copies them although they are registered. Where it cannot be told of the ring's registration, copying is the lesser cost.
  prefer("ZCOPY_THRESH", ucx.takesRegistrations() ? "16k" : "inf");
  // A strong fence, newer ones' own choice, waits for the other side, and this thread, which has to notice that it is gone, with it. Whoever is told
  // of bytes that a weak one let come later looks again.
  ucx.ucp_config_modify(config, "FENCE_MODE", "weak");
  return ucx.ucp_config_modify(config, "TLS", settings.transports.c_str());
}

}  // namespace gradmesh
