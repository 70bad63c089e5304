// Decides whether a higher or a lower score is better. A wrong guess would reverse every finding, so an unclear case is an error.
import { InvalidParametersError } from '../../common/index.ts'
import { TRAINING_LOSS } from '../simulator/index.ts'

const LOWER = /^(\w*loss(es)?|err(ors?)?|perplexity|ppl|r?mse|mae|mape|nll|wer|cer|bp[bc]|fid|regret)$/
const HIGHER = new RegExp(
  '^(acc(urac(y|ies))?\\d*|top\\d+|f1|auc|auroc|precision|recall|rewards?|returns?|bleu\\d*|rouge\\w*|m?iou|map\\d*|dice|r2|psnr|ssim|' +
    'correlation|pearsonr?|spearmanr?|mcc|ndcg|mrr)$'
)
const NEGATED = /^(neg|negative|minus)$/

export interface Evidence {
  /** What the user has declared with a flag or in the experiment. */
  given: boolean | undefined
  /** What the script has passed to `job.score`, where false is also the default. */
  reported: boolean | undefined
  /** The values of each run in their order. */
  curves: number[][]
}

/**
 * @param advice - the end of the error's message
 * @throws InvalidParametersError if the direction is neither declared nor evident
 */
export function isHigherBetter(name: string, { given, reported, curves }: Evidence, advice = ''): boolean {
  if (given !== undefined) return given
  const named = directionOfName(name)
  const ask = (problem: string) => new InvalidParametersError(`${problem}; pass --higher-is-better or --lower-is-better${advice}`)
  if (reported === false && named === true && curves.length > 0) throw ask(`job.score has got '${name}' without higher_is_better=True`)
  const known = reported ?? named
  if (known !== undefined) return known
  // A value that rises may also be the loss of a model that overfits.
  if (curves.every(values => values.at(-1)! < values[0]!)) return false
  throw ask(`it is not evident whether a higher or a lower '${name}' is better`)
}

/** The last known word decides, as in `top1_error` and `rewardLoss`. */
function directionOfName(name: string): boolean | undefined {
  if (name === TRAINING_LOSS) return false
  const words = name
    .replace(/([a-z]{2})([A-Z][a-zA-Z])/g, '$1 $2')
    .toLowerCase()
    .split(/[^a-z\d]+/)
  const word = words.findLast(word => LOWER.test(word) || HIGHER.test(word))
  return word === undefined || words.some(word => NEGATED.test(word)) ? undefined : HIGHER.test(word)
}
