import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { PassThrough } from 'node:stream'
import { setTimeout as sleep } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { Output } from '../../../cli/terminal/output.ts'
import { ScriptView } from '../../../cli/terminal/script-view.ts'
import { cutColoured } from '../../../common/text/index.ts'
import { OutputFile, readOutputFiles } from '../../../jobs/events/output-files.ts'
import { parseReceivedEvent } from '../../../jobs/events/received-event.ts'
import { SecretMask } from '../../../jobs/python/secrets.ts'
import type { JobEvent } from '../../../jobs/types.ts'
import { ScriptOutput } from '../../../jobs/worker-process/index.ts'
import { PythonOutput } from '../../../training/engines/pytorch/output.ts'
import { Screen } from '../../../training/engines/pytorch/screen.ts'

const [RED, RESET, UP] = ['\x1b[31m', '\x1b[0m', '\x1b[A']

function linesOf(chunks: string[]): string[] {
  const lines: string[] = []
  const screen = new Screen(finished => lines.push(...finished))
  for (const chunk of chunks) screen.write(chunk)
  screen.end()
  return lines
}

async function fileText(folder: string): Promise<string> {
  return (await Array.fromAsync(readOutputFiles(folder))).map(piece => piece.text).join('')
}

function trainer(t: Test, env = {}) {
  const [folder, events, mask] = [t.testdir(), [] as Extract<JobEvent, { type: 'log' }>[], new SecretMask(env)]
  const script = new ScriptOutput({ job: 'job-1', folder, node: 'n', slot: 'n/cpu:0', send: sent => events.push(...(sent as never[])) })
  const [stdout, stderr] = [new PassThrough(), new PassThrough()]
  const output = new PythonOutput([stdout, stderr], { script, mask: text => mask.text(text) })
  return {
    folder,
    events,
    script,
    output,
    out: (text: string) => stdout.emit('data', text),
    err: (text: string) => stderr.emit('data', text)
  }
}

function shown(events: JobEvent[], { showsAll = false, isTTY = true } = {}): string[] {
  const sink = { write() {}, isTTY }
  const view = new ScriptView(new Output({ stdout: sink, stderr: sink, env: {}, json: false, now: () => 0 }), showsAll)
  return events.flatMap(event => view.observe(parseReceivedEvent({ ...event, host: 'a' })!) ?? [])
}

t.test('the lines are those that a terminal would keep, however the text is divided', async t => {
  const cases: [string, string[]][] = [
    ['a\r\n\r\n\tb', ['a', '', '\tb']],
    ['\r 0%\r50%\r100%\ndone\n', ['100%', 'done']],
    ['\rbar\r   \rnote\n\rbar\n', ['note', 'bar']],
    [`\router 0\n\rinner 0${UP}\n\rinner 1${UP}\n\r       ${UP}\router 1\ndone\n`, ['outer 1', '       done']],
    [`${RED}one\ntwo${RESET}\nthree\n`, [`${RED}one`, `${RED}two${RESET}`, 'three']],
    ['\x1b]0;title\x07\x1b[2Ja\x07\x1b]8;;http://x\x1b\\link\x1b]8;;\x1b\\\n', ['alink']]
  ]
  for (const [text, lines] of cases) for (const chunks of [[text], [...text]]) t.same(linesOf(chunks), lines, JSON.stringify(text))
})

t.test('after a flood, the log has the result and the traceback, and the file has everything', async t => {
  const { folder, events, output, out, err } = trainer(t)
  const numbered = (word: string, count: number) => Array.from({ length: count }, (_, i) => `${word} ${i}\n`).join('')
  const traceback = 'Traceback (most recent call last):\n  File "a.py", line 1, in save\nKeyError: \'output\'\n'
  out(numbered('step', 3000))
  err(traceback + numbered('noise', 500))
  out('accuracy 0.9')
  output.flush()
  const logged = events.filter(event => event.level === 'info').map(event => `${event.message}\n`)
  t.match(logged.join(''), traceback)
  t.equal(logged.at(-1), 'accuracy 0.9\n')
  const gaps = events.flatMap(({ message }) => /^(\d+) lines .* mesh logs job-1 --whole$/.exec(message)?.[1] ?? [])
  t.equal(
    gaps.reduce((sum, lines) => sum + Number(lines), 0),
    3504 - logged.length
  )
  t.equal(await fileText(folder), `${numbered('step', 3000)}${traceback}${numbered('noise', 500)}accuracy 0.9\n`)
})

t.test('a progress bar is reported as unfinished, and is one line in the end', async t => {
  const { events, out, err } = trainer(t)
  for (let i = 0; i <= 100; i++) err(`\r${i}%`)
  while (events.length === 0) await sleep(20)
  err('\n')
  out('done\n')
  t.same(
    events.map(({ message, printed }) => [message, printed?.isUnfinished === true]),
    [
      ['100%', true],
      ['', true],
      ['100%', false],
      ['done', false]
    ]
  )
})

t.test("a terminal shows the main trainer's lines in colour, and the others' only on request or in a traceback", async t => {
  const { events, script, out, err } = trainer(t)
  out(`${RED}a\tb${RESET}\n`)
  script.isMain = false
  out('c\n')
  err('[rank1]: Traceback (most recent call last):\n[rank1]: Error\nlater\n')
  const traceback = ['a-cpu-0: Traceback (most recent call last):', 'a-cpu-0: Error']
  t.same(shown(events), [`${RED}a\tb${RESET}${RESET}`, ...traceback])
  t.same(shown(events, { showsAll: true, isTTY: false }), ['a-cpu-0: a\tb', 'a-cpu-0: c', ...traceback, 'a-cpu-0: later'])
  t.same(shown([{ ...events[0]!, printed: { device: 'cpu:0', isMain: true, text: 'x\x1b[2J\ry' } }]), ['x y'], 'a peer cannot clear it')
  t.equal(cutColoured(`${RED}abc${RESET}def`, 5), `${RED}abc${RESET}d…`)
})

t.test('a secret with colours inside is masked in the log and in the file', async t => {
  const { folder, events, out } = trainer(t, { TOKEN: 'abc-12345' })
  out(`key abc-${RED}12345${RESET}\n`)
  t.notMatch(JSON.stringify(events), '12345')
  t.equal(await fileText(folder), 'key ***\n')
})

t.test('the file keeps its newest parts through a restart, and says that older ones are gone', async t => {
  const folder = t.testdir()
  for (let i = 0; i < 12; i++) new OutputFile(folder, 'gpu:0', { partBytes: 1, parts: 3 }).append(`${i}\n`)
  t.match(await fileText(folder), /^\[gradmesh has deleted older output[^\n]*\n9\n10\n11\n$/)
})

t.test('a file that cannot be written causes one warning, and the log goes on', async t => {
  const { folder, events, out } = trainer(t)
  writeFileSync(join(folder, 'printed'), '')
  out('a\n')
  out('b\n')
  t.match(events, [{ level: 'warn', message: /cannot be written/ }, { message: 'a' }, { message: 'b' }])
})
