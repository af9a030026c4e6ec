"""Fine-tuning of pretrained language models of the Llama family. Needs the extra `finetune`."""
