// A user's day with the installed wheel, on hosts that share nothing and without root's privileges.
import assert from 'node:assert/strict'
import { globSync, readFileSync } from 'node:fs'
import type { Context } from '../../cli/context.ts'
import { allCommands, program } from '../../cli/program.ts'
import { isRunnable, nameOf } from '../../scripts/cli-reference.ts'
import { launchChromium } from '../interop/support/chromium.ts'
import { findProgram } from '../interop/support/programs.ts'
import { assertOriginalWeights, followFirstScreen } from './first-screen.ts'
import type { Lab } from './lab.ts'
import { endTheMesh, manageJobs, runOwnLoop, runTorchrunScript, shareWithPeople, useActors, useModels, useTools } from './other-commands.ts'

const BROWSER_TIMEOUT_MS = 120_000

export async function spendDay(lab: Lab, report: (text: string) => void): Promise<void> {
  await followFirstScreen(lab)
  report("the README's commands divided a loop and fine-tuned a model, and the port gave the original weights through a power cut")
  await trainAgain(lab)
  report('a second run kept the first model, and its resume gave the original weights')
  await openDashboard(lab)
  report('Chromium showed the job and the nodes')
  // The second sequence submits no jobs to the mesh, so the two cannot disturb each other.
  const sequences = [
    [runOwnLoop, runTorchrunScript, useModels, manageJobs, useActors],
    [useTools, shareWithPeople]
  ]
  await Promise.all(
    sequences.map(async parts => {
      for (const part of parts) await part(lab)
    })
  )
  await endTheMesh(lab)
  assert.deepEqual(missingCommands(lab.history), [], 'add these commands to test/wheel/other-commands.ts')
  report('every command has run')
}

/** Returns the commands of `mesh` that none of the command lines runs. */
function missingCommands(lines: string[]): string[] {
  const names = [...allCommands(program({} as Context))].filter(isRunnable).map(nameOf)
  const longestFirst = names.toSorted((a, b) => b.length - a.length)
  const used = lines.map(line => longestFirst.find(name => `${line.replace(/^\w+=\S+ /, '')} `.startsWith(`${name} `)))
  return names.filter(name => !used.includes(name))
}

async function trainAgain(lab: Lab): Promise<void> {
  const { node1, node3 } = lab
  node1.powerOn()
  await lab.start('mesh join --python', node1).waitFor(/trains on/)
  // A processor with a long name gets a line of its own.
  await lab.repeat('mesh status', /^node1 .* alive .*(\n +devices:)? cpu/m)

  // The folder of the first run has a copy of its model, so only a changed one shows that the second run keeps what it replaces.
  await node3.output('echo changed >> project/model.pt')
  const first = readFileSync(node3.path('project/model.pt'))
  const second = 'mesh train train.py --name second --out runs/second -- --epochs 2'
  await lab.run(second, /epoch 2: 12,000 samples committed/s)
  assert.ok(!first.equals(readFileSync(node3.path('project/model.pt'))), 'the second model has not arrived')
  const kept = globSync(node3.path('project/runs/**/model.pt')).filter(path => first.equals(readFileSync(path)))
  assert.notDeepEqual(kept, [], 'the first model is lost')

  const resumed = await lab.run('mesh train train.py --resume runs/second --name resumed -- --epochs 5', /epoch 5: 12,000 samples/)
  assert.doesNotMatch(resumed, /epoch 1: /)
  await assertOriginalWeights(lab)
}

async function openDashboard(lab: Lab): Promise<void> {
  const chromium = findProgram('chromium')
  assert.equal(chromium.skip, false)
  const server = lab.start('mesh ui')
  const [, link] = await server.waitFor(/(http:\S+#\S+)\s/)
  const browser = await launchChromium(chromium.path, lab.node3)
  try {
    const page = await browser.newPage()
    page.setDefaultTimeout(BROWSER_TIMEOUT_MS)
    const errors: Error[] = []
    page.on('pageerror', error => errors.push(error))
    assert.equal((await page.goto(link!))?.status(), 200)
    await page.getByRole('link', { name: 'Jobs', exact: true }).click()
    await page.getByRole('button', { name: '--epochs', exact: true }).first().waitFor()
    await page.getByRole('link', { name: 'resumed' }).click()
    await page.locator('canvas').first().waitFor()
    await page.getByRole('link', { name: 'Mesh', exact: true }).click()
    for (const name of ['node1', 'node2', 'node3']) await page.getByRole('row', { name }).first().waitFor()
    await page
      .getByText(/% of [\d.]+ core/)
      .first()
      .waitFor()
    assert.deepEqual(errors, [])
  } finally {
    await browser.close()
  }
  await server.interrupt()
}
