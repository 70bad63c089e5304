// The progress thread. All UCX calls run on it, and never on the event loop.
#pragma once
#include <sys/socket.h>

#include <functional>
#include <map>
#include <mutex>
#include <thread>

#include "link.h"
#include "settings.h"

namespace gradmesh {

/** The events that are reported to the event loop for a link. */
enum class Event { made, open, moved, failed };
using Tell = std::function<void(uint32_t link, Event event, std::string message)>;

/** Parses a numeric IP address. */
bool sockaddrOf(const std::string& ip, uint16_t port, sockaddr_storage& into, socklen_t& length);

class Worker {
 public:
  Worker(Settings settings, Tell tell);
  ~Worker();

  /** Starts the thread. @returns an error message, or an empty string */
  std::string start();
  /** The port to which peers connect. It is valid after the first `made` event. */
  uint16_t port() const { return port_.load(); }

  /** Creates and registers two rings for `link`, and then emits `made` or `failed`. The first link initializes UCX. */
  void make(std::shared_ptr<Link> link, size_t bytes);
  /** Makes `link` share the rings of link `first`, and then emits the same events. */
  void makeBeside(std::shared_ptr<Link> link, uint32_t first);
  /** Sets the peer's details. If they contain an address, this side connects to it. Otherwise it waits for the peer to connect. */
  void meet(uint32_t id, Meeting theirs);
  void publish(uint32_t id, uint32_t head);
  void consume(uint32_t id, uint32_t position);
  void close(uint32_t id);
  /** The number of registrations, endpoints and link workers that have not been released yet. */
  int held() const { return held_.load(); }
  /** Whether any resource of a closed link has not been released yet. */
  bool releasing() const { return releasing_.load() > 0; }
  /** Ends the thread. Later calls are ignored. */
  void stop();

 protected:
  // Tests use these members to send invalid packets.
  void post(std::function<void()> task);
  void send(Link& link, Kind kind, uint32_t position = 0, uint32_t length = 0, uint64_t sum = 0);

 private:
  /** A UCX worker, and a descriptor that becomes readable when it has work, or -1 if there is none. */
  struct Engine {
    ucp_worker_h worker;
    int events;
  };

  /** A closing endpoint, and the resources to release once it has closed and its puts have ended. A forced close cancels puts later. */
  struct Closing {
    ucs_status_ptr_t request;
    std::shared_ptr<const int> puts;
    std::function<void()> after;
  };

  void run();
  std::string open();
  std::string enroll(Link& link, size_t bytes);
  ucs_status_t engage(uint64_t pass, ucp_worker_h* worker);
  void retire(ucp_worker_h worker);
  bool progress();
  bool advance();
  void sleep();
  void shut();
  void giveBack();
  bool doTasks();
  bool settle();
  void watch();

  Link* awaiting(uint64_t pass);
  void connect(Link& link);
  void received(const Packet& packet);
  void hello(Link& link);
  bool arrived(Link& link, const Packet& packet);
  void reportMoved(Link& link);
  void putProbe(Link& link);
  void maybeOpen(Link& link);
  bool put(Link& link, Span span);
  void fail(Link& link, const std::string& message);
  void release(Link& link);
  bool pending(ucs_status_ptr_t request, const char* what, Link* link);
  Link* find(uint32_t id);

  static ucs_status_t onMessage(void* arg, const void* header, size_t headerLength, void* data, size_t length,
                                const ucp_am_recv_param_t* param);
  static void onConnection(ucp_conn_request_h request, void* arg);
  static void onError(void* arg, ucp_ep_h ep, ucs_status_t status);

  const Settings settings_;
  const Tell tell_;
  ucp_context_h context_ = nullptr;
  /** The worker that listens for connections. */
  ucp_worker_h worker_ = nullptr;
  ucp_listener_h listener_ = nullptr;
  std::atomic<uint16_t> port_{0};
  int signal_ = -1;
  std::thread thread_;
  std::mutex mutex_;
  std::vector<std::function<void()>> tasks_;
  bool stop_ = false;
  std::atomic<int> held_{0};
  std::atomic<int> releasing_{0};

  // Only the progress thread accesses the following members.
  std::map<uint32_t, std::shared_ptr<Link>> links_;
  std::vector<Engine> engines_;
  std::vector<Closing> closing_;
};

}  // namespace gradmesh
