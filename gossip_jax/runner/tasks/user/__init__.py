"""What takes a user's code and data in: importing, checking and adapting them to the trainer."""
