"""Image classification: datasets, models and augmentation."""
