"""The parts of `values.Codec`: the form of each type, the encoder, the decoder, and the format of 0.2.0."""
