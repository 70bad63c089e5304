#include "worker.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>

namespace gradmesh {

Library ucx;

namespace {

/** How long the thread keeps polling after an event before it sleeps. */
constexpr auto EAGER = std::chrono::microseconds(50);
/** The maximum number of progress calls before tasks, the watchdog and shutdown are handled, regardless of how much the peers send. */
constexpr int ROUNDS = 64;
/** After a task that takes longer than this, the thread makes UCX progress before it runs the next task. */
constexpr auto SLOW = std::chrono::milliseconds(1);

}  // namespace

bool sockaddrOf(const std::string& ip, uint16_t port, sockaddr_storage& into, socklen_t& length) {
  addrinfo hints{};
  hints.ai_flags = AI_NUMERICHOST;
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (getaddrinfo(ip.c_str(), std::to_string(port).c_str(), &hints, &found) != 0 || found == nullptr) return false;
  std::memcpy(&into, found->ai_addr, found->ai_addrlen);
  length = found->ai_addrlen;
  freeaddrinfo(found);
  return true;
}

Worker::Worker(Settings settings, Tell tell) : settings_(std::move(settings)), tell_(std::move(tell)) {}

Worker::~Worker() {
  stop();
  if (signal_ >= 0) ::close(signal_);
}

std::string Worker::start() {
  signal_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (signal_ < 0) return "rdma: cannot create an eventfd";
  thread_ = std::thread([this] { run(); });
  return "";
}

std::string Worker::open() {
  ucp_config_t* config = nullptr;
  ucs_status_t status = ucx.ucp_config_read(nullptr, nullptr, &config);
  if (status != UCS_OK) return ucx.why("reading UCX's configuration", status);
  status = configure(config, settings_);
  if (status != UCS_OK) {
    ucx.ucp_config_release(config);
    return ucx.why("choosing transports", status);
  }
  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES;
  params.features = UCP_FEATURE_AM | UCP_FEATURE_RMA | UCP_FEATURE_WAKEUP;
  status = ucx.ucp_init_version(UCP_API_MAJOR, UCP_API_MINOR, &params, config, &context_);
  ucx.ucp_config_release(config);
  if (status != UCS_OK) return ucx.why("UCX finds no usable device", status);

  status = engage(0, &worker_);
  if (status != UCS_OK) return ucx.why("creating a worker", status);

  sockaddr_storage address{};
  socklen_t length = 0;
  if (!sockaddrOf(settings_.bind, 0, address, length)) return "rdma: '" + settings_.bind + "' is not a valid address to listen on";
  ucp_listener_params_t listen{};
  listen.field_mask = UCP_LISTENER_PARAM_FIELD_SOCK_ADDR | UCP_LISTENER_PARAM_FIELD_CONN_HANDLER;
  listen.sockaddr = {reinterpret_cast<sockaddr*>(&address), length};
  listen.conn_handler = {&Worker::onConnection, this};
  status = ucx.ucp_listener_create(worker_, &listen, &listener_);
  if (status != UCS_OK) return ucx.why("listening", status);
  ucp_listener_attr_t attributes{};
  attributes.field_mask = UCP_LISTENER_ATTR_FIELD_SOCKADDR;
  status = ucx.ucp_listener_query(listener_, &attributes);
  if (status != UCS_OK) return ucx.why("querying the listener's port", status);
  port_.store(ntohs(attributes.sockaddr.ss_family == AF_INET6 ? reinterpret_cast<sockaddr_in6&>(attributes.sockaddr).sin6_port
                                                              : reinterpret_cast<sockaddr_in&>(attributes.sockaddr).sin_port));
  return "";
}

/** Creates a UCX worker that sends `pass` as its client id when it connects. */
ucs_status_t Worker::engage(uint64_t pass, ucp_worker_h* worker) {
  ucp_worker_params_t params{};
  params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE | UCP_WORKER_PARAM_FIELD_CLIENT_ID;
  params.thread_mode = UCS_THREAD_MODE_SERIALIZED;
  params.client_id = pass;
  ucs_status_t status = ucx.ucp_worker_create(context_, &params, worker);
  if (status != UCS_OK) {
    *worker = nullptr;
    return status;
  }
  ucp_am_handler_param_t handler{};
  handler.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_CB | UCP_AM_HANDLER_PARAM_FIELD_ARG;
  handler.id = 0;
  handler.cb = &Worker::onMessage;
  handler.arg = this;
  status = ucx.ucp_worker_set_am_recv_handler(*worker, &handler);
  if (status != UCS_OK) {
    ucx.ucp_worker_destroy(*worker);
    *worker = nullptr;
    return status;
  }
  Engine engine{*worker, -1};
  if (ucx.ucp_worker_get_efd(*worker, &engine.events) != UCS_OK) engine.events = -1;
  engines_.push_back(engine);
  return UCS_OK;
}

/** Destroys the worker of one link, after its endpoint and key have been released. */
void Worker::retire(ucp_worker_h worker) {
  engines_.erase(std::find_if(engines_.begin(), engines_.end(), [worker](const Engine& engine) { return engine.worker == worker; }));
  ucx.ucp_worker_destroy(worker);
  held_--;
}

/** @returns whether there was any work */
bool Worker::progress() {
  unsigned done = 0;
  for (const Engine& engine : engines_) done += ucx.ucp_worker_progress(engine.worker);
  return done != 0;
}

/** Sleeps until there is work, but no longer than until the watchdog's next check. */
void Worker::sleep() {
  std::vector<pollfd> fds{{signal_, POLLIN, 0}};
  int limit = engines_.empty() ? -1 : 20;
  for (const Engine& engine : engines_) {
    if (engine.events < 0) limit = 1;
    // UCX refuses to be armed while it has pending work.
    else if (ucx.ucp_worker_arm(engine.worker) != UCS_OK) return std::this_thread::yield();
    else fds.push_back({engine.events, POLLIN, 0});
  }
  poll(fds.data(), fds.size(), limit);
  uint64_t count;
  (void)!read(signal_, &count, sizeof count);
}

void Worker::post(std::function<void()> task) {
  {
    std::lock_guard<std::mutex> lock(mutex_);
    tasks_.push_back(std::move(task));
  }
  const uint64_t one = 1;
  (void)!write(signal_, &one, sizeof one);
}

bool Worker::doTasks() {
  std::vector<std::function<void()>> tasks;
  {
    std::lock_guard<std::mutex> lock(mutex_);
    tasks.swap(tasks_);
  }
  for (auto& task : tasks) {
    const auto began = Clock::now();
    task();
    // Creating a worker or registering memory can be slow, and meanwhile the watchdogs of open links' peers wait for confirmations.
    if (Clock::now() - began > SLOW) advance();
  }
  return !tasks.empty();
}

/** Processes incoming packets. @returns whether any arrived, or whether announced data is still missing */
bool Worker::advance() {
  bool busy = false;
  for (int i = 0; i < ROUNDS && progress(); i++) busy = true;
  return settle() || busy;
}

void Worker::run() {
  auto active = Clock::now();
  auto watched = active;
  while (true) {
    bool busy = doTasks();
    busy = advance() || busy;
    const auto now = Clock::now();
    if (now - watched > std::chrono::milliseconds(20)) {
      watched = now;
      watch();
    }
    {
      std::lock_guard<std::mutex> lock(mutex_);
      if (stop_) break;
    }
    if (busy) active = now;
    else if (now - active >= EAGER) sleep();
    // The thread that fills and empties the rings may be waiting for this core.
    else std::this_thread::yield();
  }
  shut();
}

/** Releases the endpoints, the registrations, the listener and the worker, in this order and within a time limit. */
void Worker::shut() {
  for (auto& [id, link] : links_) release(*link);
  links_.clear();
  const auto limit = Clock::now() + std::chrono::seconds(2);
  while (!closing_.empty() && Clock::now() < limit) {
    progress();
    watch();
  }
  giveBack();
}

void Worker::giveBack() {
  if (listener_ != nullptr) ucx.ucp_listener_destroy(listener_);
  for (const Engine& engine : engines_) ucx.ucp_worker_destroy(engine.worker);
  engines_.clear();
  if (context_ != nullptr) ucx.ucp_cleanup(context_);
  listener_ = nullptr;
  worker_ = nullptr;
  context_ = nullptr;
}

void Worker::stop() {
  if (thread_.joinable()) {
    {
      std::lock_guard<std::mutex> lock(mutex_);
      stop_ = true;
    }
    const uint64_t one = 1;
    (void)!write(signal_, &one, sizeof one);
    thread_.join();
  }
}

void Worker::make(std::shared_ptr<Link> link, size_t bytes) {
  post([this, link = std::move(link), bytes] {
    std::string problem;
    if (worker_ == nullptr) {
      problem = open();
      // The next link retries the initialization.
      if (!problem.empty()) giveBack();
    }
    if (problem.empty()) problem = enroll(*link, bytes);
    if (problem.empty()) {
      links_[link->id] = link;
      tell_(link->id, Event::made, "");
    } else {
      release(*link);
      tell_(link->id, Event::failed, problem);
    }
  });
}

void Worker::makeBeside(std::shared_ptr<Link> link, uint32_t first) {
  post([this, link = std::move(link), first] {
    const Link* other = find(first);
    if (other == nullptr) return tell_(link->id, Event::failed, "rdma: the first rail is gone");
    link->out = other->out;
    link->in = other->in;
    link->events = other->events;
    link->packedKey = other->packedKey;
    link->registration = other->registration;
    link->registration->users++;
    links_[link->id] = link;
    tell_(link->id, Event::made, "");
  });
}

/** @returns an error message, or an empty string. After a failure, `release` removes the registrations that were made. */
std::string Worker::enroll(Link& link, size_t bytes) {
  link.out = std::make_shared<Pages>(bytes);
  link.in = std::make_shared<Pages>(bytes);
  if (link.out->base == nullptr || link.in->base == nullptr) return "rdma: no memory for two rings of " + std::to_string(bytes) + " bytes";
  link.registration = std::make_shared<Registration>();
  for (const bool in : {true, false}) {
    ucp_mem_map_params_t params{};
    params.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH;
    params.address = (in ? link.in : link.out)->base;
    params.length = bytes;
    ucp_mem_h memory = nullptr;
    const ucs_status_t status = ucx.ucp_mem_map(context_, &params, &memory);
    if (status != UCS_OK) return ucx.why("registering memory", status);
    (in ? link.registration->in : link.registration->out) = memory;
    held_++;
  }
  void* key = nullptr;
  size_t length = 0;
  const ucs_status_t status = ucx.ucp_rkey_pack(context_, link.registration->in, &key, &length);
  if (status != UCS_OK) return ucx.why("packing a memory key", status);
  link.packedKey.assign(static_cast<uint8_t*>(key), static_cast<uint8_t*>(key) + length);
  ucx.ucp_rkey_buffer_release(key);
  return "";
}

void Worker::meet(uint32_t id, Meeting theirs) {
  post([this, id, theirs = std::move(theirs)] {
    Link* link = find(id);
    if (link == nullptr) return;
    // The link may have failed earlier, when JavaScript was not waiting for its events yet.
    if (link->state == Link::State::failed) return tell_(id, Event::failed, "rdma: the peer connected and then disconnected");
    if (link->state != Link::State::made) return;
    link->theirs = theirs;
    // A packed key does not state its length. The padding makes UCX read zeros if the key's contents point beyond its end.
    link->theirs.key.resize(std::max<size_t>(theirs.key.size(), 4096));
    link->progress = Clock::now();
    link->state = Link::State::connecting;
    if (!theirs.to.empty() && link->called) fail(*link, "rdma: both sides tried to connect");
    else if (!theirs.to.empty()) connect(*link);
    else if (link->greeted) hello(*link);
  });
}

void Worker::publish(uint32_t id, uint32_t head) {
  post([this, id, head] {
    Link* link = find(id);
    if (link == nullptr || link->state != Link::State::open) return;
    const uint32_t mask = static_cast<uint32_t>(link->out->length - 1);
    while (link->sent != head && link->state == Link::State::open) {
      const uint32_t at = link->sent & mask;
      // Write everything up to the ring's end in one put. The peer reads frames up to the head, so the head must never be inside a frame.
      const uint32_t length = std::min(head - link->sent, static_cast<uint32_t>(link->out->length) - at);
      if (!link->owed()) link->progress = Clock::now();
      const Span stripe = link->stripe({at, length});
      if (stripe.length > 0 && !put(*link, stripe)) return;
      link->sent += length;
      send(*link, Kind::data, link->sent, length, checksum(link->out->base + stripe.at, stripe.length));
    }
  });
}

void Worker::consume(uint32_t id, uint32_t position) {
  post([this, id, position] {
    Link* link = find(id);
    if (link != nullptr && link->state == Link::State::open) send(*link, Kind::consumed, position);
  });
}

void Worker::close(uint32_t id) {
  releasing_++;
  post([this, id] {
    if (Link* link = find(id)) release(*link);
    links_.erase(id);
    releasing_--;
  });
}

Link* Worker::find(uint32_t id) {
  const auto found = links_.find(id);
  return found == links_.end() ? nullptr : found->second.get();
}

/** Checks again for announced data. @returns whether any is still missing */
bool Worker::settle() {
  bool missing = false;
  for (auto& [id, link] : links_) {
    while (!link->waiting.empty() && arrived(*link, link->waiting.front().first)) {
      if (!link->waiting.empty()) link->waiting.erase(link->waiting.begin());
    }
    missing = missing || !link->waiting.empty();
  }
  return missing;
}

/** Fails links whose outstanding work makes no progress, and links whose announced data does not arrive. */
void Worker::watch() {
  const auto now = Clock::now();
  const auto watchdog = settings_.watchdog;
  for (auto& [id, link] : links_) {
    const bool opens = link->state == Link::State::connecting || link->state == Link::State::opening;
    const bool open = link->state == Link::State::open;
    // A sender that waits for space has nothing outstanding, because all of its data is confirmed. It would not notice a dead link, so it
    // asks the peer for a reply.
    if (open && link->starved.load() && !link->owed()) {
      link->asked = true;
      link->progress = now;
      send(*link, Kind::ask);
    }
    const bool missing = !link->waiting.empty() && now - link->waiting.front().second > watchdog;
    // Connecting may take longer. The peer also applies a timeout to it.
    const auto limit = opens ? watchdog * 5 : watchdog;
    if (missing) fail(*link, "rdma: announced data did not arrive completely");
    else if ((opens || (open && link->owed())) && now - link->progress > limit)
      fail(*link, "rdma: no progress for " + std::to_string(limit.count()) + " ms");
  }
  for (size_t i = 0; i < closing_.size();) {
    const auto request = closing_[i].request;
    if (*closing_[i].puts > 0 || (request != nullptr && ucx.ucp_request_check_status(request) == UCS_INPROGRESS)) {
      i++;
      continue;
    }
    if (request != nullptr) ucx.ucp_request_free(request);
    const auto after = std::move(closing_[i].after);
    closing_.erase(closing_.begin() + static_cast<long>(i));
    const auto began = Clock::now();
    after();
    // Destroying a worker is as slow as creating one, and the end of a generation destroys one for each rail.
    if (Clock::now() - began > SLOW) advance();
  }
}

}  // namespace gradmesh
