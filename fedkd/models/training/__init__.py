"""Training loop, losses and calibration for teachers and students."""
