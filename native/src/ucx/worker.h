// The progress thread: everything that UCX does happens on it, never on the event loop.
#pragma once
#include <sys/socket.h>

#include <functional>
#include <map>
#include <mutex>
#include <thread>

#include "link.h"
#include "settings.h"

namespace gradmesh {

/** What the event loop is told of a link. */
enum class Event { made, open, moved, failed };
using Tell = std::function<void(uint32_t link, Event event, std::string message)>;

/** An address as numbers. */
bool sockaddrOf(const std::string& ip, uint16_t port, sockaddr_storage& into, socklen_t& length);

class Worker {
 public:
  Worker(Settings settings, Tell tell);
  ~Worker();

  /** Starts the thread. @returns what failed, empty when nothing did */
  std::string start();
  /** Where others connect to, from the first event `made` on. */
  uint16_t port() const { return port_.load(); }

  /** Gives `link` two rings, registered, then tells of `made` or `failed`. UCX itself starts with the first link. */
  void make(std::shared_ptr<Link> link, size_t bytes);
  /** Gives `link` the rings of link `first`, then tells likewise. */
  void makeBeside(std::shared_ptr<Link> link, uint32_t first);
  /** The other side's details; with an address, connect to it, without, wait for it. */
  void meet(uint32_t id, Meeting theirs);
  void publish(uint32_t id, uint32_t head);
  void consume(uint32_t id, uint32_t position);
  void close(uint32_t id);
  /** Registrations, endpoints and their workers that are not given back yet. */
  int held() const { return held_.load(); }
  /** Whether something of a link that has ended is still to be given back. */
  bool releasing() const { return releasing_.load() > 0; }
  void stop();

 protected:
  // what a test needs to lie to the other side
  void post(std::function<void()> task);
  void send(Link& link, Kind kind, uint32_t position = 0, uint32_t length = 0, uint64_t sum = 0);

 private:
  /** A worker of UCX, and what becomes readable when it has something to do; -1 where nothing does. */
  struct Engine {
    ucp_worker_h worker;
    int events;
  };

  /** An endpoint that closes, with what must be given back only after it and its puts, which a forced close cancels later. */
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
  /** The one that listens. */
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

  // the progress thread's own
  std::map<uint32_t, std::shared_ptr<Link>> links_;
  std::vector<Engine> engines_;
  std::vector<Closing> closing_;
};

}  // namespace gradmesh
