// Simulates the membership protocol in meshes of increasing size. It measures the virtual time until all nodes see each other, the messages
// per second per node after that, and the time until all nodes detect the simultaneous failure of a tenth of the mesh.
// It then measures the CPU time of a job's coordinator, and simulates jobs with a large state.
// npm run bench -- scale [--sizes 10,32,…] [--job-sizes 8,32,…] [--no-trees] [--svg FILE]
import { writeFile } from 'node:fs/promises'
import { parseArgs } from 'node:util'
import { renderSvg } from '../experiments/compare/report/render.ts'
import { SimulatedMesh } from '../test/simulation/mesh.ts'
import { JOB_KINDS, measureCoordinator } from './scale/coordinator.ts'
import { simulateJobs } from './scale/jobs.ts'

interface Row {
  nodes: number
  together: number
  mean: number
  busiest: number
  declared: number
}

/** The limit on every wait, in milliseconds of virtual time. */
const BOUND = 60_000

function measure(nodes: number): Row {
  const mesh = new SimulatedMesh(nodes)
  mesh.world.run(mesh.lastStart)
  const together = mesh.until(mesh.agree, BOUND)
  const { mean, most: busiest } = mesh.load()
  const tenth = mesh.names.filter((_, i) => i % 10 === 0)
  for (const name of tenth) mesh.world.crash(name, false)
  return { nodes, together, mean, busiest, declared: mesh.until(mesh.agree, BOUND) }
}

function figure(rows: Row[]): Record<string, unknown> {
  const values = rows.flatMap(r => [
    { nodes: r.nodes, value: r.mean, node: 'mean of all' },
    { nodes: r.nodes, value: r.busiest, node: 'the busiest' }
  ])
  const scale = { type: 'log', nice: false }
  return {
    $schema: 'https://vega.github.io/schema/vega-lite/v6.json',
    title: { text: 'Membership messages sent per node per second', fontSize: 14, anchor: 'start' },
    background: 'white',
    padding: 8,
    width: 420,
    height: 240,
    data: { values },
    mark: { type: 'line', strokeWidth: 2, point: { size: 40, filled: true } },
    encoding: {
      x: { field: 'nodes', type: 'quantitative', title: 'nodes in the mesh', scale, axis: { values: rows.map(r => r.nodes), format: 'd' } },
      y: { field: 'value', type: 'quantitative', title: 'messages/s', scale: { zero: true } },
      color: { field: 'node', type: 'nominal', title: 'node', scale: { range: ['#0072B2', '#D55E00'] } }
    }
  }
}

const { values } = parseArgs({
  options: {
    sizes: { type: 'string', default: '10,32,100,320,1000' },
    'job-sizes': { type: 'string', default: '8,32,128' },
    'no-trees': { type: 'boolean', default: false },
    svg: { type: 'string' }
  }
})
const rows: Row[] = []
for (const nodes of values.sizes.split(',').map(Number)) {
  const row = measure(nodes)
  rows.push(row)
  const { together, mean, busiest, declared } = row
  console.log(
    `${nodes} nodes: converged ${together} ms after the last start; ${mean.toFixed(1)} messages/s per node, ${busiest.toFixed(1)} at most; failure of a tenth detected by all after ${declared} ms`
  )
}
for (const nodes of values['job-sizes'].split(',').map(Number)) {
  for (const kind of JOB_KINDS) {
    const [start, second, join, loss] = Object.values(measureCoordinator(kind, nodes)).map(Math.round)
    const changes = `${start} ms for the start, ${join} for eight joining nodes, ${loss} for eight lost ones`
    console.log(`${kind} on ${nodes} nodes of four trainers: the coordinator computes ${changes}, and ${second} in a quiet second`)
  }
  for (const line of simulateJobs(nodes, !values['no-trees'])) console.log(line)
}
if (values.svg !== undefined) await writeFile(values.svg, await renderSvg(figure(rows)))
