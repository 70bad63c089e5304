import tiny
import transformers

transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained("llama")
# This turns on the balancing loss, with its default weight.
config = transformers.MixtralConfig(vocab_size=len(tokenizer), num_key_value_heads=2, output_router_logits=True, **tiny.SIZES)
trainer = transformers.Trainer(
    transformers.MixtralForCausalLM(config),
    transformers.TrainingArguments(**tiny.ARGUMENTS, logging_steps=1),
    transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
    train_dataset=[dict(tokenizer(text)) for text in tiny.texts()],
)
trainer.train()
trainer.save_model()
trainer.save_state()
