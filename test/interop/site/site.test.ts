// Builds the manual's site and reads it in Chromium. The first build installs the generator.
import { execFile } from 'node:child_process'
import { once } from 'node:events'
import type { AddressInfo } from 'node:net'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { serve } from '@hono/node-server'
import { serveStatic } from '@hono/node-server/serve-static'
import { Hono } from 'hono'
import t from 'tap'
import { root } from '../../../scripts/steps.ts'
import { read } from '../../docs/markdown.ts'
import { launchChromium } from '../support/chromium.ts'
import { findProgram } from '../support/programs.ts'

/** What a user of PyTorch might search for, and a page that must be among the first three results. */
const SEARCHES = {
  DistributedDataParallel: 'train/attach.html',
  'resume from checkpoint': 'train/checkpoints.html',
  'mixed precision': 'train/precision.html',
  'out of memory': 'reference/gpu-memory.html',
  'early stopping': 'train/attach.html',
  lightning: 'train/frameworks.html',
  slurm: 'deploy/slurm.html'
}

const { path: command, skip } = findProgram('chromium')

t.setTimeout(900_000)
t.test('the site', { skip, timeout: 900_000 }, async t => {
  await promisify(execFile)(process.execPath, [join(root, 'scripts/site.ts')])
  // Hosts of project pages serve a site from a subfolder.
  const files = serveStatic({ root: join(root, 'build/site/html'), rewriteRequestPath: path => path.slice('/manual'.length) })
  const server = serve({ fetch: new Hono().use('/manual/*', files).fetch, hostname: '127.0.0.1', port: 0 })
  t.teardown(() => void server.close())
  await once(server, 'listening')
  const site = `http://127.0.0.1:${(server.address() as AddressInfo).port}/manual/`

  const browser = await launchChromium(command)
  t.teardown(() => browser.close())
  const page = await browser.newPage({ viewport: { width: 1400, height: 900 } })
  const problems: string[] = []
  page.on('pageerror', error => problems.push(error.message))
  page.on('response', response => response.status() >= 400 && problems.push(`${response.url()} is missing`))
  await page.route(
    url => !url.href.startsWith(site),
    route => {
      problems.push(`${route.request().url()} is outside the site`)
      return route.abort()
    }
  )

  await t.test('leads from its first page to a guide, and on to a file outside docs/', async t => {
    await page.goto(site)
    await page.locator('.md-tabs').getByRole('link', { name: 'Training' }).click()
    await page.locator('.md-sidebar--primary').getByRole('link', { name: 'Word vectors' }).click()
    await page.getByRole('article').getByRole('link', { name: 'word2vec.py' }).click()
    await page.waitForURL('**/word2vec.py.html')
    t.equal((await page.locator('article pre code').textContent())?.trim(), read('examples/word2vec.py').trim())
  })

  await t.test('documents every public name of the Python package', async t => {
    await page.goto(`${site}reference/python-api.html`)
    const names =
      read('python/gradmesh/__init__.py')
        .match(/__all__ = \[([^\]]*)/)?.[1]
        .match(/\w+/g) ?? []
    t.ok(names.includes('attach'), 'the names were found')
    for (const name of names) t.equal(await page.locator(`[id="gradmesh.${name}"]`).count(), 1, name)
    t.match(
      await page
        .locator('.highlight')
        .allTextContents()
        .then(blocks => blocks.join()),
      'job = gradmesh.attach(model, optimizer)'
    )
  })

  await t.test('has the references of the commands and of the TypeScript API', async t => {
    await page.goto(`${site}reference/cli.html`)
    t.equal(await page.locator('h2#mesh-train').count(), 1)
    await page.goto(`${site}reference/api/gradmesh.html`)
    t.equal(await page.locator('h3#strategyeffect').count(), 1)
  })

  await t.test('draws diagrams', async t => {
    await page.goto(`${site}internals/generations.html`)
    const diagram = page.locator('div.mermaid')
    await diagram.waitFor()
    t.ok(((await diagram.boundingBox())?.height ?? 0) > 100)
  })

  for (const [query, expected] of Object.entries(SEARCHES)) {
    await t.test(`finds '${query}'`, async t => {
      await page.goto(site)
      await page.getByRole('button', { name: 'Search' }).click()
      await page.getByRole('combobox').fill(query)
      const results = page.locator('a[href*="?h="]')
      await results.first().waitFor()
      const links = await results.evaluateAll(links => links.slice(0, 3).map(link => link.href))
      t.match(links.join('\n'), site + expected)
    })
  }

  await t.test('fits a phone', async t => {
    await page.setViewportSize({ width: 390, height: 800 })
    for (const path of ['', 'train/attach.html', 'repository/bench/index.html', 'reference/python-api.html']) {
      await page.goto(site + path)
      t.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= 390, `/${path} does not scroll sideways`)
    }
  })

  t.same(problems, [], 'its pages raise no errors, and load nothing from other hosts')
})
