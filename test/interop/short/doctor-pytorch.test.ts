// Runs the first checks of `mesh doctor` with real interpreters.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import type { Machine } from '../../../cli/doctor/index.ts'
import { checkPytorch } from '../../../cli/doctor/pytorch.ts'
import { checkPython, installCommand } from '../../../training/engines/pytorch/index.ts'
import { OWN_PYTHON_VARIABLE } from '../../../training/names/pytorch.ts'
import { findPython } from '../support/programs.ts'

const { path, skip } = findPython('torch', 'pip')
const run = (...args: string[]) => execFileSync(path, args, { encoding: 'utf8' }).trim()
/** Checks an interpreter on a machine whose driver lists one GPU. */
const check = (python: string) => checkPytorch({ python, gpus: async () => ({ devices: [{ id: 'gpu:0' }] }) } as Machine)

/** A stand-in for a CUDA build that has no kernels for its second GPU. */
const CUDA_TORCH = `from types import SimpleNamespace
from unittest.mock import MagicMock
__version__ = "2.10.0"
version = SimpleNamespace(cuda="13.0", hip=None)
cuda = SimpleNamespace(is_available=lambda: True, device_count=lambda: 2)
cuda.get_device_properties = lambda index: SimpleNamespace(name=f"Card {index}", total_memory=24e9)
autograd = SimpleNamespace(grad=lambda *_: [MagicMock(**{"sum.return_value.item.return_value": 1024})])
def ones(*shape, device, requires_grad):
    if device == "cuda:1":
        raise RuntimeError("no kernel image is available")
    return MagicMock()
`

t.test('the versions of Python and PyTorch are reported, and a GPU that PyTorch does not see', { skip }, async t => {
  process.env['CUDA_VISIBLE_DEVICES'] = ''
  const version = run('-c', 'from importlib.metadata import version; print(version("torch").split("+")[0])')
  t.match(await check(path), [
    { check: 'python', standing: 'ok', message: run('--version') },
    { check: 'pytorch', standing: 'ok', message: `PyTorch ${version}` },
    { check: 'pytorch gpu', standing: 'lacks', message: 'nvidia-smi lists 1', mend: 'install a build of PyTorch' }
  ])
  t.match(await check('no-such-python'), [{ check: 'python', standing: 'lacks', message: 'no-such-python was not found' }])
})

t.test('an environment without pip is not told to run pip', { skip }, async t => {
  const folder = t.testdir()
  run('-m', 'venv', '--without-pip', folder)
  const python = join(folder, 'bin/python')
  const advice = /run uv pip install --python .*bin\/python'? torch/
  t.match(await check(python), [{ standing: 'ok' }, { standing: 'lacks', message: "No module named 'torch'", mend: advice }])
  process.env[OWN_PYTHON_VARIABLE] = python
  await t.rejects(checkPython(python), { message: advice })
  t.match(await installCommand(path, 'torch'), / -m pip install torch$/)
})

t.test('each GPU is tried by itself', { skip }, async t => {
  process.env['PYTHONPATH'] = t.testdir({ 'torch.py': CUDA_TORCH })
  t.match((await check(path)).slice(1), [
    { message: 'PyTorch 2.10.0, built for CUDA 13.0' },
    { check: 'pytorch gpu:0', standing: 'ok', message: 'Card 0, 24.0 GB' },
    { check: 'pytorch gpu:1', standing: 'lacks', message: 'Card 1, 24.0 GB: no kernel image is available' }
  ])
})
