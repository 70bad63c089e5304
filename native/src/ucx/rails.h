#ifndef GRADMESH_UCX_RAILS_H
#define GRADMESH_UCX_RAILS_H
#include "worker.h"

namespace gradmesh {

/** A pair of rings over one or more rails, for a native thread. `UcxLink` in mesh/bulk does the same for the event loop. */
class Rails final : public Rings {
 public:
  Rails(std::shared_ptr<Worker> worker, std::vector<std::shared_ptr<Link>> rails) : worker_(std::move(worker)), rails_(std::move(rails)) {
    out = first().out->base;
    in = first().in->base;
    outBytes = inBytes = static_cast<uint32_t>(first().in->length);
    events = first().events->open();
  }

  void publish(uint32_t head) override {
    for (const auto& rail : rails_) worker_->publish(rail->id, head);
  }

  void consume(uint32_t position) override { worker_->consume(first().id, position); }

  /** Returns the head of the rail that is furthest behind. */
  uint32_t peerHead() override {
    for (const auto& rail : rails_) rail->moved.store(false);
    uint32_t least = first().peerHead.load();
    for (const auto& rail : rails_) {
      const uint32_t head = rail->peerHead.load();
      if (static_cast<int32_t>(head - least) < 0) least = head;
    }
    return least;
  }

  uint32_t peerConsumed() override {
    first().moved.store(false);
    return first().peerConsumed.load();
  }

  void starve(bool yes) override { first().starved.store(yes); }

 private:
  Link& first() const { return *rails_.front(); }

  const std::shared_ptr<Worker> worker_;
  const std::vector<std::shared_ptr<Link>> rails_;
};

}  // namespace gradmesh
#endif  // GRADMESH_UCX_RAILS_H
