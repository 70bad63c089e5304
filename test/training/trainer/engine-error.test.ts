import t from 'tap'
import { engineError } from '../../../training/engines/engine-error.ts'

const inNode = (operator: string, status: string) =>
  engineError(`Non-zero status code returned while running ${operator} node. Name:'n1' Status Message: ${status}`, 'a batch')

t.test('an operator that rejects its inputs is a permanent error without C++ internals', async t => {
  const statuses = [
    '/onnxruntime_src/onnxruntime/core/providers/cpu/math/element_wise_ops.h:560 void onnxruntime::BroadcastIterator::Append(ptrdiff_t, ' +
      'ptrdiff_t) axis == 1 || axis == largest was false. Attempting to broadcast an axis by a dimension other than 1. 3 by 8\n',
    'matmul_helper.h:61 Compute MatMul dimension mismatch',
    '/src/core/tile.cc:20 virtual onnxruntime::common::Status onnxruntime::Tile<T>::Compute(onnxruntime::OpKernelContext*) const ' +
      '[with T = float] Bad repeats.'
  ]
  const errors = statuses.map(status => inNode('Op', status))
  t.same(
    errors.map(error => /^the model cannot process a batch: in Op node 'n1', (.*); check/.exec(error.message)?.[1]),
    ['Attempting to broadcast an axis by a dimension other than 1. 3 by 8', 'MatMul dimension mismatch', 'Bad repeats']
  )
  for (const error of errors) t.match(error, { name: 'InvalidParametersError', retryable: false })
})

t.test('a lack of memory, a device failure and an unknown error are transient', async t => {
  const errors = [
    inNode('Conv', '/src/bfc_arena.cc:376 void* onnxruntime::BFCArena::AllocateRawInternal(size_t, bool) Failed to allocate memory for 9'),
    inNode('Conv', 'std::bad_alloc'),
    inNode('Conv', 'CUDNN failure 5000: CUDNN_STATUS_EXECUTION_FAILED'),
    inNode('Add', 'CUDA error cudaErrorECCUncorrectable:uncorrectable ECC error encountered'),
    engineError('something new', 'a batch')
  ]
  for (const error of errors) {
    t.match(error, { name: 'CrashedError', retryable: true })
    t.notMatch(error.message, /::|\.cc/)
  }
})
