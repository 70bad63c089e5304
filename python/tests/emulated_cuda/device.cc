// Gives a CPU build of PyTorch a device type "cuda" whose operators run the CPU's kernels. Tensors, views, autograd's device threads,
// autocast and FSDP2 are PyTorch's own. Work runs at once, and vector clocks find the orders that a real GPU would not guarantee.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/alloc_cpu.h>
#include <pthread.h>

#include <chrono>
#include <cstring>
#include <map>
#include <mutex>
#include <set>

namespace {

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::IValue;
using c10::Storage;
using c10::Stream;
using Lock = std::lock_guard<std::recursive_mutex>;

constexpr auto CUDA = c10::DeviceType::CUDA;
constexpr int MAX_DEVICES = 16;
/** Device addresses have this bit, so a host access through one crashes, as it does with a GPU. */
constexpr uintptr_t DEVICE_BIT = uintptr_t{1} << 56;

DeviceIndex deviceTotal = 0;
int64_t capacity = 0;
bool isInitialized = false, isBadFork = false;
void (*listener)(const char* kind, int64_t amount, const char* detail) = nullptr;
// The state is never destroyed, because threads free tensors while the process exits.
auto& mutex = *new std::recursive_mutex;
auto& generators = *new std::vector<at::Generator>;
thread_local DeviceIndex currentDevice = 0;
thread_local int64_t currentStreams[MAX_DEVICES] = {};

/** The listener takes Python's lock, so the caller must not hold the mutex. */
void report(const char* kind, int64_t amount = 0, const std::string& detail = "") {
  if (listener != nullptr) listener(kind, amount, detail.c_str());
}

void useDevice() {
  TORCH_CHECK(!isBadFork, "CUDA error: initialization error");
  isInitialized = true;
}

// ---- Streams. A clock holds, for each stream, how many of its operations are known to be complete.

using Clock = std::map<int64_t, int64_t>;
auto& clocks = *new std::map<int64_t, Clock>;
auto& hostClock = *new Clock;
auto& recordTimes = *new std::map<void*, std::chrono::steady_clock::time_point>;

int64_t keyOf(const Stream& stream) { return stream.id() * MAX_DEVICES + stream.device_index(); }
int64_t currentKey(DeviceIndex device) { return currentStreams[device] * MAX_DEVICES + device; }

void merge(Clock& into, const Clock& from) {
  for (const auto& [stream, tick] : from) into[stream] = std::max(into[stream], tick);
}

void waitForStream(int64_t stream, const std::string& reason) {
  report("sync", 0, reason);
  const Lock lock(mutex);
  merge(hostClock, clocks[stream]);
}

// ---- Memory

struct Access {
  int64_t begin, end, stream, tick;
  bool writes;
  std::string name;
};

struct Block {
  Storage host;
  DeviceIndex device;
  int64_t stream;
  std::set<int64_t> recordedStreams;
  std::vector<Access> accesses;
};

int64_t liveBytes[MAX_DEVICES], peakBytes[MAX_DEVICES];

int64_t bytesOf(const Storage& storage) { return static_cast<int64_t>(storage.nbytes()); }

// NOLINTNEXTLINE(performance-no-int-to-ptr): only an integer can have a bit set or cleared.
void* pointerTo(uintptr_t address) { return reinterpret_cast<void*>(address); }

void freeBlock(void* context) {
  const std::unique_ptr<Block> block(static_cast<Block*>(context));
  if (isBadFork) return;
  std::string pending;
  {
    const Lock lock(mutex);
    liveBytes[block->device] -= bytesOf(block->host);
    for (const Access& access : block->accesses) {
      const int64_t known = std::max(clocks[block->stream][access.stream], hostClock[access.stream]);
      if (access.tick > known && block->recordedStreams.count(access.stream) == 0) pending = access.name;
    }
  }
  if (!pending.empty()) report("race", bytesOf(block->host), "freed without record_stream while another stream runs " + pending);
}

c10::DataPtr adopt(const Storage& host, DeviceIndex device) {
  useDevice();
  const int64_t bytes = bytesOf(host);
  if (bytes == 0) return {nullptr, Device(CUDA, device)};
  const Lock lock(mutex);
  TORCH_CHECK_WITH(OutOfMemoryError, liveBytes[device] + bytes <= capacity, "CUDA out of memory. Tried to allocate ", bytes, " bytes. GPU ",
                   int{device}, " has a total capacity of ", capacity, " bytes of which ", capacity - liveBytes[device], " are free.");
  liveBytes[device] += bytes;
  peakBytes[device] = std::max(peakBytes[device], liveBytes[device]);
  void* const address = pointerTo(reinterpret_cast<uintptr_t>(host.data()) | DEVICE_BIT);
  return {address, new Block{host, device, currentKey(device), {}, {}}, freeBlock, Device(CUDA, device)};
}

void* onHost(const void* address) { return pointerTo(reinterpret_cast<uintptr_t>(address) & ~DEVICE_BIT); }
Block* blockOf(const c10::DataPtr& pointer) { return pointer.cast_context<Block>(freeBlock); }
Storage hostStorage(size_t bytes) { return {Storage::use_byte_size_t(), static_cast<int64_t>(bytes), c10::GetCPUAllocator(), true}; }

struct DeviceAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override { return adopt(hostStorage(bytes), currentDevice); }
  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(onHost(to), onHost(from), bytes); }
};
auto* const deviceAllocator = new DeviceAllocator;

auto& pinnedRanges = *new std::map<uintptr_t, uintptr_t>;

bool overlapsPinned(const void* address, size_t bytes) {
  const Lock lock(mutex);
  const auto start = reinterpret_cast<uintptr_t>(address);
  const auto following = pinnedRanges.lower_bound(start + bytes);
  return following != pinnedRanges.begin() && std::prev(following)->second > start;
}

void pin(const void* address, size_t bytes) {
  const Lock lock(mutex);
  pinnedRanges[reinterpret_cast<uintptr_t>(address)] = reinterpret_cast<uintptr_t>(address) + bytes;
}

bool unpin(const void* address) {
  const Lock lock(mutex);
  return pinnedRanges.erase(reinterpret_cast<uintptr_t>(address)) == 1;
}

struct PinnedAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    useDevice();
    void* const address = c10::alloc_cpu(bytes + 1);
    pin(address, bytes + 1);
    return {address, address, release, Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(to, from, bytes); }
  static void release(void* address) {
    if (!isBadFork) unpin(address);
    c10::free_cpu(address);
  }
};

/** Notes that the current stream uses a tensor, and reports an earlier use on another stream that may still be running. */
void touch(const c10::TensorImpl& tensor, bool writes, const std::string& name) {
  if (tensor.numel() == 0) return;
  Block* const block = blockOf(tensor.storage().data_ptr());
  TORCH_CHECK(block != nullptr, "CUDA error: an illegal memory access was encountered (", name, " uses a storage that was freed)");
  int64_t last = tensor.storage_offset();
  for (int64_t axis = 0; axis < tensor.dim(); axis++) last += (tensor.size(axis) - 1) * tensor.stride(axis);
  const auto size = static_cast<int64_t>(tensor.itemsize());
  const int64_t begin = tensor.storage_offset() * size;
  const int64_t end = (last + 1) * size;
  std::string rival;
  {
    const Lock lock(mutex);
    const int64_t stream = currentKey(block->device);
    Clock& clock = clocks[stream];
    merge(clock, hostClock);
    std::vector<Access> kept;
    for (Access& earlier : block->accesses) {
      const bool isOrdered = earlier.tick <= clock[earlier.stream];
      if (!isOrdered && (writes || earlier.writes) && earlier.begin < end && begin < earlier.end) rival = earlier.name;
      const bool isCovered = isOrdered && begin <= earlier.begin && earlier.end <= end && (writes || !earlier.writes);
      if (!isCovered && earlier.tick > hostClock[earlier.stream]) kept.push_back(std::move(earlier));
    }
    kept.push_back({begin, end, stream, ++clock[stream], writes, name});
    block->accesses = std::move(kept);
  }
  if (!rival.empty()) report("race", end - begin, name + " does not wait for " + rival + " on another stream");
}

// ---- Operators

Tensor viewOn(const Storage& storage, const Tensor& like) {
  const auto key = storage.device_type() == CUDA ? c10::DispatchKey::CUDA : c10::DispatchKey::CPU;
  auto tensor = at::detail::make_tensor<c10::TensorImpl>(Storage(storage), c10::DispatchKeySet(key), like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

/** The CPU's twins of the device's tensors and storages during one operator. Twins share their memory. */
class Twins {
 public:
  DeviceIndex device = currentDevice;

  Storage toHost(const Storage& storage) {
    for (const auto& [own, twin] : storages_) {
      if (own.is_alias_of(storage)) return twin;
    }
    c10::DataPtr memory(onHost(storage.data()), Device(c10::kCPU));
    storages_.emplace_back(storage, Storage(Storage::use_byte_size_t(), storage.nbytes(), std::move(memory), c10::GetCPUAllocator(), true));
    return storages_.back().second;
  }

  Tensor toHost(const Tensor& tensor) {
    if (!tensor.defined() || !tensor.is_cuda()) return tensor;
    for (const auto& [own, twin] : tensors_) {
      if (own.is_same(tensor)) return twin;
    }
    tensors_.emplace_back(tensor, viewOn(toHost(tensor.storage()), tensor));
    return tensors_.back().second;
  }

  /** Carries over what the kernel has resized or rebound. */
  void update() {
    for (auto& [own, twin] : storages_) {
      if (twin.data() == onHost(own.data())) continue;
      own.set_data_ptr_noswap(adopt(twin, own.device().index()));
      own.set_nbytes(twin.nbytes());
    }
    for (auto& [own, twin] : tensors_) {
      c10::TensorImpl* const impl = own.unsafeGetTensorImpl();
      if (Storage storage = toDevice(twin.storage()); !storage.is_alias_of(own.storage())) impl->set_storage_keep_dtype(storage);
      if (own.sizes() != twin.sizes() || own.strides() != twin.strides() || own.storage_offset() != twin.storage_offset())
        impl->set_sizes_and_strides(twin.sizes(), twin.strides(), twin.storage_offset());
    }
  }

  Tensor toDevice(const Tensor& tensor) {
    if (!tensor.defined()) return tensor;
    for (const auto& [own, twin] : tensors_) {
      if (twin.is_same(tensor)) return own;
    }
    return viewOn(toDevice(tensor.storage()), tensor);
  }

 private:
  Storage toDevice(const Storage& storage) {
    for (const auto& [own, twin] : storages_) {
      if (twin.is_alias_of(storage)) return own;
    }
    storages_.emplace_back(Storage(Storage::use_byte_size_t(), storage.nbytes(), adopt(storage, device), deviceAllocator, true), storage);
    return storages_.back().first;
  }

  std::vector<std::pair<Storage, Storage>> storages_;
  std::vector<std::pair<Tensor, Tensor>> tensors_;
};

template <typename Change>
void mapTensors(IValue& value, const Change& change) {
  if (value.isTensor()) {
    value = change(value.toTensor());
  } else if (value.isTensorList() || value.isOptionalTensorList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++) {
      if (list.get(i).isTensor()) list.set(i, change(list.get(i).toTensor()));
    }
    value = list;
  }
}

bool isOneOf(const std::string& name, std::initializer_list<const char*> names) {
  return std::find(names.begin(), names.end(), name) != names.end();
}

void copy(const Tensor& target, const Tensor& source, bool nonBlocking) {
  if (target.numel() == 0) return;
  if (source.is_cuda()) touch(*source.unsafeGetTensorImpl(), false, "copy_");
  if (target.is_cuda()) touch(*target.unsafeGetTensorImpl(), true, "copy_");
  Twins twins;
  twins.toHost(target).copy_(twins.toHost(source));
  if (target.is_cuda() && source.is_cuda()) return;
  const Tensor &host = target.is_cuda() ? source : target, &device = target.is_cuda() ? target : source;
  const bool isPinned = overlapsPinned(host.const_data_ptr(), 1);
  report(target.is_cuda() ? "upload" : "download", target.numel() * device.element_size(), isPinned ? "pinned" : "pageable");
  if (!nonBlocking || (!isPinned && !target.is_cuda())) waitForStream(currentKey(device.get_device()), "copy_");
}

/** Lets a kernel draw from the device's generator. The CPU's kernels know only the default one. */
struct DeviceRandomness {
  explicit DeviceRandomness(DeviceIndex device) : own(generators.at(device)) { swap(); }
  ~DeviceRandomness() { swap(); }
  void swap() {
    at::Generator host = at::detail::getDefaultCPUGenerator();
    const Tensor state = host.get_state();
    host.set_state(own.get_state());
    own.set_state(state);
  }
  at::Generator own;
};

void runOnHost(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  useDevice();
  const at::AutoDispatchBelowADInplaceOrView below;
  const auto& schema = op.schema();
  const std::string name = schema.name().substr(schema.name().find("::") + 2);
  const size_t count = schema.arguments().size();
  IValue* const arguments = stack->data() + stack->size() - count;
  if (name == "copy_") {
    copy(arguments[0].toTensor(), arguments[1].toTensor(), arguments[2].toBool());
    return torch::jit::drop(*stack, 2);
  }
  if (name == "record_stream") {
    if (Block* block = blockOf(arguments[0].toTensor().storage().data_ptr())) {
      // Dropping a tensor may take Python's lock, so the mutex is released first.
      const Lock lock(mutex);
      block->recordedStreams.insert(keyOf(arguments[1].toStream()));
    }
    return torch::jit::drop(*stack, 2);
  }
  const bool isIndexing = isOneOf(name, {"index", "_index_put_impl_"});
  const bool isView = !schema.returns().empty() && schema.returns()[0].alias_info() && !schema.returns()[0].alias_info()->isWrite();
  const bool usesValues = !isView && !isOneOf(name, {"empty", "empty_strided", "resize_", "set_", "is_set_to"});
  bool waits = isOneOf(name, {"_local_scalar_dense", "nonzero", "masked_select", "equal", "_unique2", "unique_consecutive", "bincount"});
  std::optional<Device> first;
  std::optional<std::string> foreign;
  Twins twins;
  for (size_t i = 0; i < count; i++) {
    const c10::Argument& argument = schema.arguments()[i];
    const bool writes = argument.alias_info() && argument.alias_info()->isWrite();
    const bool isIndex = isIndexing && argument.name() == "indices";
    if (arguments[i].isDevice()) {
      if (arguments[i].toDevice().has_index()) twins.device = arguments[i].toDevice().index();
      TORCH_CHECK(twins.device < deviceTotal, "CUDA error: invalid device ordinal");
      arguments[i] = Device(c10::kCPU);
    } else if (arguments[i].isStorage() && arguments[i].toStorage().device_type() == CUDA) {
      arguments[i] = twins.toHost(arguments[i].toStorage());
    }
    mapTensors(arguments[i], [&](const Tensor& tensor) {
      if (!tensor.defined()) return tensor;
      waits |= isIndex && (tensor.scalar_type() == at::kBool || !tensor.is_cuda());
      if (!tensor.is_cuda()) {
        if (!isIndex && (tensor.dim() > 0 || writes)) foreign = tensor.device().str();
        return tensor;
      }
      if (first && *first != tensor.device()) foreign = tensor.device().str();
      if (!first) twins.device = first.emplace(tensor.device()).index();
      if (usesValues) touch(*tensor.unsafeGetTensorImpl(), writes, name);
      return twins.toHost(tensor);
    });
  }
  TORCH_CHECK(!foreign, "Expected all tensors to be on the same device, but found at least two devices, cuda:", int{twins.device}, " and ",
              foreign.value_or(""), "! (in ", name, ")");
  // Only CUDA's softmax converts float16 by itself.
  if (isOneOf(name, {"_softmax", "_log_softmax"}) && arguments[2].toBool()) {
    arguments[0] = arguments[0].toTensor().to(at::kFloat);
    arguments[2] = false;
  }
  if (isOneOf(name, {"_softmax_backward_data", "_log_softmax_backward_data"})) arguments[3] = arguments[0].toTensor().scalar_type();
  {
    std::optional<DeviceRandomness> randomness;
    if (op.hasTag(at::Tag::nondeterministic_seeded)) randomness.emplace(twins.device);
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  }
  twins.update();
  for (size_t i = stack->size() - schema.returns().size(); i < stack->size(); i++) {
    mapTensors((*stack)[i], [&](const Tensor& tensor) {
      Tensor result = twins.toDevice(tensor);
      if (usesValues && result.defined()) touch(*result.unsafeGetTensorImpl(), true, name);
      return result;
    });
  }
  if (waits) waitForStream(currentKey(twins.device), name);
}

// ---- What PyTorch asks of a device type

DeviceIndex indexOf(Device device) { return device.has_index() ? device.index() : currentDevice; }
Stream streamOf(DeviceIndex device, int64_t id) { return Stream(Stream::UNSAFE, Device(CUDA, device), id); }

struct Guard : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return CUDA; }
  DeviceIndex deviceCount() const noexcept override { return deviceTotal; }
  Device getDevice() const override { return {CUDA, currentDevice}; }
  void uncheckedSetDevice(Device device) const noexcept override { currentDevice = indexOf(device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(indexOf(device) < deviceTotal, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  Device exchangeDevice(Device device) const override {
    const Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const override { return streamOf(indexOf(device), currentStreams[indexOf(device)]); }
  Stream getDefaultStream(Device device) const override { return streamOf(indexOf(device), 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int) const override {
    static std::atomic<int64_t> last{0};
    return streamOf(indexOf(device), ++last);
  }
  Stream exchangeStream(Stream stream) const override {
    return streamOf(stream.device_index(), std::exchange(currentStreams[stream.device_index()], stream.id()));
  }
  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    const Lock lock(mutex);
    if (*event == nullptr) *event = new Clock;
    *static_cast<Clock*>(*event) = clocks[keyOf(stream)];
    recordTimes[*event] = std::chrono::steady_clock::now();
  }
  void block(void* event, const Stream& stream) const override {
    const Lock lock(mutex);
    if (event != nullptr) merge(clocks[keyOf(stream)], *static_cast<Clock*>(event));
  }
  bool queryEvent(void* event) const override {
    const Lock lock(mutex);
    if (event != nullptr) merge(hostClock, *static_cast<Clock*>(event));
    return true;
  }
  void synchronizeEvent(void* event) const override {
    report("sync", 0, "event");
    queryEvent(event);
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Clock*>(event); }
  double elapsedTime(void* first, void* second, DeviceIndex) const override {
    const Lock lock(mutex);
    return std::chrono::duration<double, std::milli>(recordTimes[second] - recordTimes[first]).count();
  }
  bool queryStream(const Stream& stream) const override {
    const Lock lock(mutex);
    return queryEvent(&clocks[keyOf(stream)]);
  }
  void synchronizeStream(const Stream& stream) const override { waitForStream(keyOf(stream), "stream"); }
  void synchronizeDevice(DeviceIndex) const override {
    report("sync", 0, "device");
    const Lock lock(mutex);
    for (const auto& [stream, clock] : clocks) merge(hostClock, clock);
  }
  void recordDataPtrOnStream(const c10::DataPtr& pointer, const Stream& stream) const override {
    const Lock lock(mutex);
    if (Block* block = blockOf(pointer)) block->recordedStreams.insert(keyOf(stream));
  }
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard);

struct Hooks : at::CUDAHooksInterface {
  explicit Hooks(at::CUDAHooksArgs) {}
  void init() const override { useDevice(); }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return deviceTotal > 0; }
  bool hasCUDA() const override { return deviceTotal > 0; }
  bool hasPrimaryContext(DeviceIndex) const override { return isInitialized; }
  int getNumGPUs() const override { return deviceTotal; }
  DeviceIndex deviceCount() const override { return deviceTotal; }
  DeviceIndex current_device() const override { return currentDevice; }
  DeviceIndex getCurrentDevice() const override { return currentDevice; }
  void deviceSynchronize(DeviceIndex device) const override { Guard().synchronizeDevice(device); }
  bool isPinnedPtr(const void* address) const override { return !isBadFork && overlapsPinned(address, 1); }
  c10::Allocator* getCUDADeviceAllocator() const override { return deviceAllocator; }
  c10::Allocator* getPinnedMemoryAllocator() const override {
    static auto* const allocator = new PinnedAllocator;
    return allocator;
  }
  const at::Generator& getDefaultGenerator(DeviceIndex device) const override { return generators.at(device < 0 ? currentDevice : device); }
  at::Generator getNewGenerator(DeviceIndex) const override { return at::detail::createCPUGenerator(); }
};

}  // namespace

namespace at {
C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, Hooks);
}

// ---- For site/emulated_device.py. The pointers to PyTorch's objects are their `_cdata`.

extern "C" {

void emulated_start(int devices, int64_t bytes) {
  deviceTotal = static_cast<DeviceIndex>(devices);
  capacity = bytes;
  c10::SetAllocator(CUDA, deviceAllocator);
  pthread_atfork(nullptr, nullptr, [] { isBadFork = isInitialized; });
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findOp(name);
    const bool isSpecial = isOneOf(name.name, {"aten::copy_", "aten::record_stream", "aten::convolution", "aten::convolution_backward"});
    // NOLINTBEGIN(bugprone-unchecked-optional-access): the dispatcher has just listed the operator.
    if (name.name.rfind("aten::", 0) != 0 || op->hasKernelForDispatchKey(c10::DispatchKey::CUDA)) continue;
    if (!op->hasKernelForDispatchKey(c10::DispatchKey::CPU) && !(isSpecial && name.overload_name.empty())) continue;
    // NOLINTEND(bugprone-unchecked-optional-access)
    auto kernel = c10::KernelFunction::makeFromBoxedFunction<&runOnHost>();
    // An operator stays registered for as long as its handle exists.
    new auto(dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel), std::nullopt, nullptr, "emulated CUDA"));
  }
}

void emulated_listen(decltype(listener) function) { listener = function; }
int emulated_is_bad_fork() { return isBadFork; }
int64_t emulated_bytes(int device, int peak) { return (peak ? peakBytes : liveBytes)[device]; }
void emulated_reset_peak(int device) { peakBytes[device] = liveBytes[device]; }
void* emulated_host_address(void* address) { return onHost(address); }
void emulated_touch(c10::TensorImpl* tensor, int writes, const char* name) { touch(*tensor, writes, name); }

void emulated_add_generator(c10::GeneratorImpl* generator) {
  generators.emplace_back(c10::intrusive_ptr<c10::GeneratorImpl>::reclaim_copy(generator));
}

/** These two return the codes of cudaHostRegister and cudaHostUnregister. */
int emulated_register(void* address, int64_t bytes) {
  if (overlapsPinned(address, bytes)) return 712;
  pin(address, bytes);
  return 0;
}
int emulated_unregister(void* address) { return unpin(address) ? 0 : 713; }

/** Gives a storage the memory of another one, which is how emulated_device.py resizes it. */
void emulated_swap_memory(c10::StorageImpl* a, c10::StorageImpl* b) {
  const size_t bytes = a->nbytes();
  a->set_data_ptr_noswap(b->set_data_ptr(a->set_data_ptr({})));
  a->set_nbytes(b->nbytes());
  b->set_nbytes(bytes);
}
}
