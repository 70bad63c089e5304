import type { Command } from 'commander'
import type { DeploymentStatus, ProcessStatus } from '../../actors/index.ts'
import { bytes, plain, table, time } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

export function psCommand(context: Context): Command {
  return nodeCommand('ps', 'list the deployments and the processes that run them').action(async ({ node }) => {
    const { client } = await context.node(node)
    const { output } = context
    const [deployments, processes] = await Promise.all([client.actors.deployments(), client.actors.processes()])
    for (const deployment of deployments) output.record({ type: 'deployment', ...deployment })
    for (const process of processes) output.record({ type: 'process', ...process })
    if (deployments.length === 0) output.line(`nothing is deployed; deploy a module with ${context.mesh} deploy`)
    else output.lines(deploymentTable(deployments, output.columns))
    if (processes.length === 0 || output.json) return
    output.lines(['', ...(await processTable(processes, new HostLookup(client), output.columns))])
  })
}

function deploymentTable(deployments: DeploymentStatus[], columns: number): string[] {
  const rows = deployments.map(({ name, current, versions, methods }) => [
    plain(name),
    current === null ? '-' : current.slice(-8),
    // The versions that are available for a rollback, newest first.
    versions
      .filter(v => v.version !== current)
      .map(v => v.version.slice(-8))
      .reverse()
      .join(' ') || '-',
    current === null ? 'undeployed' : plain(methods.join(', '))
  ])
  return table(['NAME', 'VERSION', 'OTHERS', 'METHODS'], rows, { columns })
}

/** @param cpuUsage - the number of cores that each process has used recently, if known; without it, the table shows total CPU time */
export async function processTable(
  processes: ProcessStatus[],
  hosts: HostLookup,
  columns: number,
  cpuUsage?: Map<ProcessStatus, number>
): Promise<string[]> {
  const host = await hosts.namesOf(processes.map(process => process.node))
  const rows = processes.map(process => {
    const { names, version, node, pid, state, actors, memory, memoryLimit, cpu, network } = process
    const cores = cpuUsage?.get(process)
    return [
      plain(names.join(', ')),
      version.slice(-8),
      host(node),
      pid === null ? '-' : String(pid),
      state,
      String(actors),
      `${bytes(memory)} of ${bytes(memoryLimit)}`,
      cpuUsage === undefined ? time(cpu) : cores === undefined ? '-' : `${(cores * 100).toFixed(0)} %`,
      network ? 'yes' : 'no'
    ]
  })
  const head = ['PROCESS OF', 'VERSION', 'HOST', 'PID', 'STATE', 'ACTORS', 'MEMORY', 'CPU', 'NETWORK']
  return table(head, rows, { columns, fold: ['NETWORK', 'VERSION', 'PID', 'ACTORS', 'STATE'] })
}
