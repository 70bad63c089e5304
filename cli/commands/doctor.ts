import { writeFile } from 'node:fs/promises'
import { resolve } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import { headingOf } from '../../jobs/stacks/text.ts'
import type { Context } from '../context.ts'
import { requireNode } from '../control/discover.ts'
import type { Finding, Machine } from '../doctor/index.ts'
import { linkLines } from '../doctor/links.ts'
import { abortable, untilInterrupted } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { type PythonFlag, pythonOfNode } from '../python.ts'
import { nodeLogger } from '../terminal/logger.ts'

const marks = { ok: ['green', '✓'], lacks: ['yellow', '–'], broken: ['red', '✗'] } as const
/** ONNX Runtime warns of the few numbers that batch normalization uploads. The report has its own line on operators that fell back. */
const SHAPE_COPIES = /Memcpy nodes are added/
const REPORT_FILE = 'gradmesh-gpu-report.json'

interface DoctorFlags {
  gpu?: boolean
  mesh?: boolean
  node?: string
  python?: PythonFlag
  report?: string
}

type Show = (finding: Finding) => void

export function doctorCommand(context: Context): Command {
  return nodeCommand('doctor', 'check this machine and suggest a fix for each problem; exits with 1 if it cannot train at all')
    .argument('[job]', 'instead, show where the Python processes of this job are, with the rarest stack first')
    .option(
      '--gpu',
      'instead, train on each GPU and on all together, and compare with the CPU; exits with 1 if there is no GPU or one fails'
    )
    .option(
      '--python [path]',
      'the interpreter to check (default: that of mesh join --python); with --gpu, also train with its PyTorch, and compare with DistributedDataParallel'
    )
    .option(
      '--mesh',
      "instead, test the link between every two members of the mesh (docs/deploy/links.md), or with --gpu train on all of the mesh's GPUs"
    )
    .option('--report <file>', `with --gpu, the file for the report (default: ${REPORT_FILE})`)
    .action(async (job: string | undefined, { gpu, mesh, node, python, report }: DoctorFlags) => {
      if (job !== undefined && (gpu ?? mesh ?? python ?? report) !== undefined)
        throw new InvalidParametersError('--gpu, --mesh, --python and --report do not apply to a job; omit them, or omit the job')
      if (job !== undefined) return await showStacks(context, job, node)
      if (report !== undefined && !gpu) throw new InvalidParametersError('--report applies only to --gpu; add --gpu, or omit --report')
      if (python !== undefined && mesh) throw new InvalidParametersError('with --mesh, each node uses its own Python; omit --python')
      if (mesh && !gpu) return await checkMesh(context, node)
      if (gpu && !mesh && node !== undefined) throw new InvalidParametersError('--gpu tests this machine and not a node; omit --node')
      const { checks, stateFolderNamed, thisMachine } = await import('../doctor/index.ts')
      const stateDir = node === undefined || mesh ? undefined : stateFolderNamed(node, context.stateBase, context.cwd)
      const machine = { ...(await thisMachine(context.stateBase)), stateDir, python: pythonOfNode(context, python ?? !gpu) }
      if (gpu)
        await withReport(context, report, show =>
          mesh ? checkGpusOfMesh(context, machine, node, show) : checkGpus(context, machine, show)
        )
      else for (const check of checks) for (const finding of await check(machine)) printFinding(context, finding)
    })
}

/** Prints the findings of some checks, and also writes them to a file. An interrupted check may be the one that matters. */
async function withReport(context: Context, file: string | undefined, check: (show: Show) => Promise<void>): Promise<void> {
  const findings: Finding[] = []
  const path = resolve(context.cwd, file ?? REPORT_FILE)
  try {
    await check(finding => {
      findings.push(finding)
      printFinding(context, finding)
    })
  } finally {
    if (findings.length > 0) {
      await writeFile(path, `${JSON.stringify({ date: context.date(), findings }, null, 2)}\n`).then(
        () => context.output.line(`the report is in ${plain(path)}`),
        error => context.output.warn(`the report was not written: ${error.message}; choose another file with --report`)
      )
    }
  }
}

async function checkGpusOfMesh(context: Context, machine: Machine, node: string | undefined, show: Show): Promise<void> {
  const { checkMeshGpus, describeMachine } = await import('../doctor/index.ts')
  await abortable(context, async signal => {
    const { client } = await requireNode({ base: context.stateBase, node, mesh: context.mesh, signal })
    show(await describeMachine(machine))
    for await (const finding of checkMeshGpus(client, signal)) show(finding)
  })
}

async function checkGpus(context: Context, machine: Machine, show: Show): Promise<void> {
  const { checkChoice, checkDividedCalls, checkGpusTogether, checkGpuTraining, checkSteps, describeMachine } = await import(
    '../doctor/index.ts'
  )
  const { python } = machine
  if (python !== undefined) await (await import('../../training/engines/pytorch/index.ts')).checkPython(python)
  show(await describeMachine(machine))
  for await (const finding of checkGpuTraining(machine)) show(finding)
  const { length: gpus } = (await machine.gpus()).devices
  if (python !== undefined || gpus > 1) {
    await abortable(context, async signal => {
      const logger = nodeLogger(context.output, 'warn', SHAPE_COPIES)
      const node = await context.startEmbedded({ trainers: 'all', python, signal, logger })
      let trained = 0
      try {
        for await (const finding of checkGpusTogether(node, { hasPython: python !== undefined, signal })) {
          if (finding.check === 'script') trained = Number(finding.together?.['gpus'] ?? 0)
          show(finding)
        }
      } finally {
        await node.close()
      }
      if (python === undefined || trained === 0) return
      const launcher = context.commandLine!.slice(0, -context.args.length)
      for (const check of trained > 1 ? [checkDividedCalls, checkChoice] : []) show(await check(launcher, python, trained, signal))
      for await (const finding of checkSteps(launcher, python, trained, signal)) show(finding)
    })
  }
  if (python !== undefined || gpus === 0) return
  const mend = 'add --python to train with PyTorch too, and to compare with DistributedDataParallel'
  show({ check: 'device pytorch', standing: 'lacks', message: 'PyTorch was not checked', mend })
}

async function showStacks(context: Context, name: string, node: string | undefined): Promise<void> {
  const { output } = context
  const { client } = await requireNode({ base: context.stateBase, node, mesh: context.mesh })
  const { job, state, step, message } = await client.job(name)
  const { stacks, warnings } = await client.stacks(job)
  output.line(plain(`job ${job}: ${state} at step ${step}${message === undefined ? '' : `; ${message}`}`))
  for (const warning of warnings) output.warn(warning)
  if (stacks.length + warnings.length === 0) output.line('the job has no Python process')
  for (const stack of stacks) {
    output.record({ type: 'stack', job, ...stack })
    output.lines(['', plain(headingOf(stack)), ...stack.frames.map(frame => `  ${plain(frame)}`)])
  }
}

async function checkMesh(context: Context, node: string | undefined): Promise<void> {
  const { output } = context
  await untilInterrupted(context, async signal => {
    const { client } = await requireNode({ base: context.stateBase, node, mesh: context.mesh, signal })
    output.line('testing the links between all members')
    const report = await client.measureLinks({ signal })
    const { nodes, links, problems } = report
    for (const member of nodes) output.record({ type: 'member', ...member })
    for (const link of links) output.record({ type: 'link', ...link })
    output.lines(linkLines(report, output.columns))
    for (const problem of problems) printFinding(context, problem)
    if (problems.length > 0) return
    const message = nodes.length === 1 ? 'this node is the only member, so it has no links' : `all ${nodes.length} members reach each other`
    printFinding(context, { check: 'link', standing: 'ok', message })
  })
}

function printFinding(context: Context, finding: Finding): void {
  const { output } = context
  const [colour, mark] = marks[finding.standing]
  output.record({ type: 'check', ...finding })
  output.line(`${output.style(colour, mark)} ${finding.check}: ${plain(finding.message)}`)
  for (const detail of finding.details ?? []) output.line(`    ${plain(detail)}`)
  if (finding.mend !== undefined) output.line(`    ${output.style('bold', finding.mend)}`)
  if (finding.standing === 'broken') context.exitCode = 1
}
