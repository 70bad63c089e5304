// Checks a node of an installed package.
import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'

const TIMEOUT_MS = 20 * 60_000

interface Installation {
  env: NodeJS.ProcessEnv
  /** The working folder. */
  project: string
  /** The command, if it is not on the PATH. */
  mesh?: string
}

/** Calls `use` with the HTTP server of a node that has these flags. */
export async function withNode(
  { env, project, mesh = 'mesh' }: Installation,
  flags: string[],
  use: (http: { url: string; token: string }) => Promise<void>
): Promise<void> {
  const args = ['join', '--cpus=1', '--no-mdns', '--listen=/ip4/127.0.0.1/tcp/0', '--http=0', '--json', ...flags]
  const node = spawn(mesh, args, { cwd: project, env, stdio: ['ignore', 'pipe', 'inherit'], timeout: TIMEOUT_MS })
  const exit = once(node, 'exit')
  let isUsed = false
  try {
    for await (const line of createInterface({ input: node.stdout })) {
      const record = JSON.parse(line)
      if (record.type !== 'http') continue
      await use(record)
      isUsed = true
      break
    }
    assert.ok(isUsed, 'the node ended before it was ready')
    node.stdout.resume()
  } finally {
    node.kill('SIGTERM')
    await exit
  }
  assert.equal(node.exitCode, 0, 'the signal did not reach the node')
}

/** Requests the dashboard's page, and each file that it names. */
export async function requestDashboard({ url }: { url: string }): Promise<void> {
  const get = async (path: string): Promise<string> => {
    const response = await fetch(new URL(path, url))
    const text = await response.text()
    assert.ok(response.status === 200 && text !== '', `the dashboard answered ${path} with ${response.status}: ${text}`)
    return text
  }
  const paths = [...(await get('/')).matchAll(/(?:src|href)="([^"]+)"/g)].map(([, path]) => path!)
  assert.ok(
    paths.some(path => path.endsWith('.js')),
    'the page names no script'
  )
  await Promise.all(paths.map(get))
}
