import { execFile } from 'node:child_process'
import { promisify } from 'node:util'

const run = promisify(execFile)

/**
 * Finds a Python that can import PyTorch, or returns why there is none. It tries only `GRADMESH_PYTHON` if that is set, and otherwise
 * python3 from the PATH and the system's Python.
 */
export async function pythonWithTorch(): Promise<{ python: string; version: string } | { reason: string }> {
  const named = process.env['GRADMESH_PYTHON']
  const candidates = named ? [named] : ['python3', '/usr/bin/python3']
  for (const python of candidates) {
    try {
      const { stdout } = await run(python, ['-c', 'import torch.onnx; print(torch.__version__)'])
      return { python, version: stdout.trim() }
    } catch {}
  }
  const mend = 'apt-get install python3-torch libopenblas0-pthread, or name another Python in GRADMESH_PYTHON'
  return { reason: `PyTorch is not installed (tried ${candidates.join(', ')}): ${mend}` }
}

/** Runs a script of this project. @returns what it printed */
export async function runPython(python: string, script: URL, args: string[]): Promise<string> {
  const { stdout } = await run(python, ['-W', 'ignore', script.pathname, ...args], { maxBuffer: 2 ** 26 })
  return stdout
}
