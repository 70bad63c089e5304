#pragma once
// Lets the addon's threads call a JavaScript function.
#include <functional>
#include <utility>
#include <vector>

#include <napi.h>

namespace gradmesh {

/**
 * Queues calls from any thread and runs them on the event loop. They do not keep the process alive. When an environment (a process or a
 * worker thread) exits, Node frees the queue before it finalizes objects. The `last` callback runs before that, and must stop the calling
 * threads.
 */
class Calls {
 public:
  Calls() = default;
  Calls(const Calls&) = delete;
  Calls& operator=(const Calls&) = delete;
  ~Calls() { end(); }

  /** @param last - called at most once, if the environment exits before `end` is called. No thread may make a call after it returns. */
  void begin(Napi::Env env, const Napi::Function& callback, const char* name, std::function<void()> last) {
    function_ = Napi::ThreadSafeFunction::New(env, callback, name, 0, 1);
    function_.Unref(env);
    last_ = std::move(last);
    env_ = env;
    // Cleanup hooks run in reverse order, so this one runs before the hook of the function created above.
    napi_add_env_cleanup_hook(env_, &Calls::atExit, this);
  }

  /**
   * Calls the function on the event loop with the vector of napi_value that `arguments(env)` returns there. It never blocks, and must not
   * be used after `end`.
   */
  template <typename Arguments>
  void call(Arguments arguments) const {
    function_.NonBlockingCall([arguments](Napi::Env env, Napi::Function callback) {
      if (env == nullptr || callback == nullptr) return;
      const std::vector<napi_value> list = arguments(env);
      // The event loop reports any exception that the function throws. An environment that is exiting makes no more calls.
      napi_call_function(env, env.Undefined(), callback, list.size(), list.data(), nullptr);
    });
  }

  /** Call this once no thread makes calls any more. */
  void end() {
    if (env_ == nullptr) return;
    napi_remove_env_cleanup_hook(env_, &Calls::atExit, this);
    env_ = nullptr;
    function_.Release();
  }

 private:
  static void atExit(void* self) {
    auto* calls = static_cast<Calls*>(self);
    calls->last_();
    calls->env_ = nullptr;
    calls->function_.Release();
  }

  Napi::ThreadSafeFunction function_;
  std::function<void()> last_;
  napi_env env_ = nullptr;
};

}  // namespace gradmesh
