import { bytes } from '../../common/text/index.ts'
import type { PytorchReport } from '../../training/index.ts'
import type { Finding, Machine } from './finding.ts'

const OTHER_PYTHON = 'name another interpreter with --python PATH'

/** Checks Python, its PyTorch, and the GPUs that this sees. Nothing here counts as broken, because ONNX models train without them. */
export async function checkPytorch(machine: Machine): Promise<Finding[]> {
  if (machine.python === undefined) return []
  const { describePytorch } = await import('../../training/index.ts')
  const { installCommand } = await import('../../training/engines/pytorch/index.ts')
  const { result, problem } = await describePytorch(machine.python)
  if (result === undefined) {
    const mend = `PyTorch jobs need Python 3.14 or newer with a working torch; install them, or ${OTHER_PYTHON}`
    return [{ check: 'python', standing: 'lacks', message: problem, mend }]
  }
  const { executable, torch } = result
  const python: Finding = { check: 'python', standing: 'ok', message: `Python ${result.python} at ${executable}` }
  if (torch === undefined) {
    const mend = `run ${await installCommand(executable, 'torch')}, or ${OTHER_PYTHON}`
    return [python, { check: 'pytorch', standing: 'lacks', message: `torch cannot be imported: ${result.problem}`, mend }]
  }
  const message = `PyTorch ${torch.version}, built for ${torch.platform ?? 'the CPU only'}`
  return [python, { check: 'pytorch', standing: 'ok', message }, ...(await checkGpus(machine, torch))]
}

async function checkGpus(machine: Machine, { gpus, platform }: NonNullable<PytorchReport['torch']>): Promise<Finding[]> {
  const advice = 'install a build of PyTorch that supports the GPU and its driver (docs/start/installation.md)'
  if (gpus.length > 0) {
    return gpus.map(({ name, memory, problem }, index): Finding => {
      const check = `pytorch gpu:${index}`
      const description = `${name}, ${bytes(memory)}`
      if (problem === undefined) return { check, standing: 'ok', message: `${description}: a gradient was computed on it` }
      const mend = problem.includes('out of memory') ? 'stop the programs that fill its memory' : advice
      return { check, standing: 'lacks', message: `${description}: ${problem}`, mend }
    })
  }
  const check = 'pytorch gpu'
  const { length } = (await machine.gpus()).devices
  if (length === 0) return [{ check, standing: 'lacks', message: 'PyTorch sees no GPU, so its jobs train on the CPU' }]
  const mend = platform === undefined ? advice : `check CUDA_VISIBLE_DEVICES, or ${advice}`
  return [{ check, standing: 'lacks', message: `PyTorch sees no GPU, although nvidia-smi lists ${length}`, mend }]
}
