/** The flags with which `mesh compare` draws its main figure. */
import type { FigureChoice } from '../experiments/index.ts'
import { type Subcommand, text } from './options.ts'

export interface FigureFlags {
  figure?: string
  curve?: string[]
  xLabel?: string
  yLabel?: string
}

export const FIGURE_FLAGS = ['figure', 'curve', 'xLabel', 'yLabel'] satisfies (keyof FigureFlags)[]

export function addFigureFlags(command: Subcommand): Subcommand {
  return command
    .flag('--figure <name>', 'the figure to write as figure.svg, such as loss-by-time (default: that of the ranking)', text)
    .list('--curve <label[=text]>', 'draw only these strategies in it, in this order, and optionally rename them; may be repeated', text)
    .flag('--x-label <text>', 'the title of its horizontal axis', text)
    .flag('--y-label <text>', 'the title of its vertical axis', text)
}

export function figureChoiceOf({ figure, curve, xLabel, yLabel }: FigureFlags): FigureChoice {
  return { name: figure, curves: curve, xLabel, yLabel }
}
