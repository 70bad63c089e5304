import t from 'tap'
import { pythonCommand, separatePythonArguments } from '../../cli/commands/python.ts'
import type { Context } from '../../cli/context.ts'
import { ownDeviceAmong } from '../../cli/spread-link.ts'
import type { DeviceStatus } from '../../node/service-types.ts'

t.test("mesh python leaves all from the first of Python's words on to Python", async t => {
  const separated = (line: string) => separatePythonArguments(line.split(' '), pythonCommand({} as Context)).join(' ')
  t.equal(separated('python train.py --trainers 3 -h'), 'python -- train.py --trainers 3 -h')
  t.equal(separated('python --trainers 2 --local-batch-norm train.py'), 'python --trainers 2 --local-batch-norm -- train.py')
  t.equal(separated('python --where=gpu=h200 -u -m package.train --node a'), 'python --where=gpu=h200 -- -u -m package.train --node a')
  t.equal(separated('python -h'), 'python -h')
})

t.test("the script's own device is its first visible GPU, until it names another", async t => {
  const gpus = ['aaaa', 'bbbb', 'cccc'].map(
    (id, i): DeviceStatus => ({ id: `gpu:${i}`, uuid: `GPU-${id}`, kind: 'gpu', name: '', providers: [] })
  )
  t.equal(ownDeviceAmong(gpus, {}, undefined), 'gpu:0')
  t.equal(ownDeviceAmong(gpus, { CUDA_VISIBLE_DEVICES: '2,0' }, undefined), 'gpu:2')
  t.equal(ownDeviceAmong(gpus, { CUDA_VISIBLE_DEVICES: 'GPU-bb' }, undefined), 'gpu:1')
  t.equal(ownDeviceAmong(gpus, { CUDA_VISIBLE_DEVICES: '' }, undefined), undefined)
  t.equal(ownDeviceAmong(gpus, {}, 'cccc'), 'gpu:2')
})
