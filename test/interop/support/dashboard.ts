// Serves the dashboard, and reads its pages in Chromium.
import { appendFile, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Browser, Locator, Page } from 'playwright-core'
import type { Test } from 'tap'
import { type Cluster, ended, jsonLines, spec, until } from '../../processes/cluster.ts'
import { launchChromium } from './chromium.ts'
import { findProgram } from './programs.ts'

export const { path: command, skip } = findProgram('chromium')
// tap marks the options of a test that TAP_GREP skips, so tests cannot share them.
export const options = () => ({ skip, timeout: 300_000 })
export const MARKUP = '<img src=x onerror=alert(1)><b>bold</b>'
export const TOKEN = 'the-token-of-the-dashboard-test'

let browser: Browser

/** Starts the browser in which {@link open} opens its pages, for the length of a test file. */
export function useBrowser(t: Test): void {
  t.setTimeout(600_000)
  t.before(async () => {
    if (!skip) browser = await launchChromium(command)
  })
  t.teardown(() => browser?.close())
}

/** Starts `mesh ui`, and returns its process and its URLs. */
export async function serve(cluster: Cluster, args: string[], port = '0') {
  const { child, output } = cluster.command(['ui', '--json', '--port', port, ...args], { GRADMESH_HTTP_TOKEN: TOKEN })
  const { url, dashboard } = await until('the server to start', () => {
    if (child.exitCode !== null) throw new Error(output())
    return jsonLines(output()).find(({ type }) => type === 'http')
  })
  return { child, url: url as string, dashboard: dashboard as string }
}

/** Opens a page. `problems` collects its exceptions, its violations of the security policy, and its requests to other origins. */
export async function open(t: Test, url: string): Promise<{ page: Page; problems: string[] }> {
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } })
  t.teardown(() => page.close())
  page.setDefaultTimeout(90_000)
  const problems: string[] = []
  page.on('pageerror', error => problems.push(String(error.stack)))
  page.on('console', line => line.type() === 'error' && !line.text().startsWith('Failed to load resource') && problems.push(line.text()))
  page.on('request', request => new URL(request.url()).origin !== new URL(url).origin && problems.push(`requested ${request.url()}`))
  await page.goto(url)
  return { page, problems }
}

/** Writes a run folder in which each trainer reports every step. */
export async function writeRun(
  folder: string,
  run: { name: string; lr: number; trainers: number; steps: number; loss: (step: number) => number }
) {
  const { name, lr, steps } = run
  const job = 'job'
  await mkdir(folder, { recursive: true })
  await writeFile(join(folder, 'config.json'), JSON.stringify({ formatVersion: 1, job, spec: spec({ name, lr }) }))
  const append = (events: object[]) => appendFile(join(folder, 'metrics.jsonl'), events.map(event => `${JSON.stringify(event)}\n`).join(''))
  const members = Array.from({ length: run.trainers }, (_, rank) => `t${rank}`)
  let events: object[] = [{ type: 'generation', job, generation: 1, members, reason: MARKUP }]
  for (let step = 1; step <= steps; step++) {
    const [loss, time] = [run.loss(step), 1.7e12 + step * 1000]
    for (const trainer of members) events.push({ type: 'metrics', trainer, step, epoch: 0, samples: step * 8, loss, computeMs: 3, time })
    if (events.length < 20_000) continue
    await append(events)
    events = []
  }
  await append([
    ...events,
    { type: 'evaluation', job, epoch: 0, step: steps, loss: 0.5, accuracy: 0.875 },
    { type: 'state', job, state: 'done' }
  ])
}

export const card = (page: Page, name: string): Locator => page.getByRole('region', { name, exact: true })
export const follow = (page: Page, name: string): Promise<void> => page.getByRole('link', { name, exact: true }).click()
export const press = (page: Page, name: string): Promise<void> => page.getByRole('button', { name, exact: true }).click()

/** Returns the texts in one column of a card's table. */
export async function readColumn(table: Locator, title: string): Promise<string[]> {
  await table.getByText(title, { exact: true }).and(table.locator('th button')).waitFor()
  const index = (await table.locator('th').allInnerTexts()).indexOf(title)
  return await table.locator(`tr:not(.note) td:nth-child(${index + 1})`).allInnerTexts()
}

/** Saves a picture of a page into the folder that GRADMESH_SCREENSHOTS names, if it is set. */
export async function photograph(page: Page, name: string): Promise<void> {
  const folder = process.env['GRADMESH_SCREENSHOTS']
  if (folder !== undefined) await page.screenshot({ path: join(folder, `${name}.png`) })
}

/** Runs a command to its end, and returns what it has printed. */
export async function run(cluster: Cluster, args: string[]): Promise<string> {
  const { child, output } = cluster.command(args, { COLUMNS: '120' })
  await ended(child)
  return output()
}
